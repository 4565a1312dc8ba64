"""Tests the training-loop checks of `attach` (the guard) on a GPU, where they must add no host synchronization."""

import contextlib

import torch
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.adapters.replicas import (
    MEAN,
    OUTER_LR,
    Reference,
    assert_close,
    build_diloco,
    build_model,
    build_sgd,
    make_batch,
)
from tests.gpu.devices import COUNTS_WAITS, DEVICE, needs_streams, record_host_waits, run_on_device


def take_step(model, optimizer, step, rank, no_sync=contextlib.nullcontext):
    """Take an optimizer step, and return its host-device synchronizations.

    Every third step accumulates enough micro-batches for the guard (the misuse checks of `attach`) to sample gradients.
    """
    device, count = next(model.parameters()).device, 6 if step % 3 == 1 else 1
    batches = [make_batch(model, 10 * step + index, rank).to(device) for index in range(count)]
    with record_host_waits() as waits:
        model.zero_grad()
        for x in batches:
            with contextlib.nullcontext() if x is batches[-1] else no_sync():
                ((model(x) - x).square().mean() / count).backward()
        optimizer.step()
    return waits


def record_samples():
    """Patch `Tensor.to`, and return a list that records the shape of every later non-blocking copy to the CPU."""
    move, copies = torch.Tensor.to, []

    def to(self, *args, **kwargs):
        if args == ("cpu",) and kwargs == {"non_blocking": True}:
            copies.append(self.shape)
        return move(self, *args, **kwargs)

    torch.Tensor.to = to
    return copies


def check_host_waits(rank, n):
    samples = record_samples()
    for kind, every in (("ddp", 1), ("plain", 1), ("diloco", 4)):
        model = build_model().to(DEVICE)
        model = DistributedDataParallel(model) if kind == "ddp" else model
        optimizer = build_sgd(model)
        handle = pc.attach(build_diloco(every) if kind == "diloco" else MEAN, model, optimizer)
        waits = {step: take_step(model, optimizer, step, rank, handle.no_sync) for step in range(10)}
        # DDP rebuilds its buckets in step 1, and a round votes on NaN.
        exempt = {"ddp": (0, 1), "plain": (), "diloco": (3, 7)}[kind]
        assert {step: each for step, each in waits.items() if each and step not in exempt} == {}, kind
        reference = Reference(n, every, OUTER_LR if kind == "diloco" else 1.0).train(range(10), take_step)
        assert_close([param.detach().cpu() for param in model.parameters()], reference.models[rank])
        assert samples, "the guard took no sample"
        samples.clear()
        handle.finish()
        handle.remove()
    with record_host_waits() as waits:
        torch.zeros(1, device=DEVICE).item()
    assert len(waits) == COUNTS_WAITS


@needs_streams
def test_ordinary_steps_and_accumulation_add_no_host_wait():
    run_on_device(2, check_host_waits)


def check_discarded_gradients(rank, n):
    """Check that gradients discarded with `zero_()` do not affect the final weights.

    ptcollect inspects a gradient only if its version counter has changed.
    """
    pipeline = pc.chain(pc.error_feedback(), pc.compress("int2"), pc.ring_reduce())
    for wrap in (DistributedDataParallel, lambda model: model):
        runs = []
        for discards in (False, True):
            model = wrap(build_model().to(DEVICE))
            optimizer, x = build_sgd(model), torch.full((2, 4), rank + 1.0).to(DEVICE)
            pc.attach(pipeline, model, optimizer)
            for _ in range(3):
                if discards:
                    model(3 * x).sum().backward()
                for param in model.parameters():
                    if param.grad is not None:
                        param.grad.zero_()
                model(x).sum().backward()
                optimizer.step()
            runs.append([param.detach().cpu() for param in model.parameters()])
        assert_close(*runs, atol=0)


def test_gradients_zeroed_in_place_do_not_affect_the_final_weights():
    run_on_device(2, check_discarded_gradients)


def check_skipped_round(rank, n):
    model = build_model().to(DEVICE)
    optimizer = build_sgd(model)
    handle = pc.attach(build_diloco(2), model, optimizer)
    for step in range(4):
        is_bad = (step, rank) == (3, 1)
        (model(torch.ones(2, 4).to(DEVICE)).sum() * (torch.nan if is_bad else 1)).backward()
        if is_bad:
            optimizer.zero_grad()
        optimizer.step()
        optimizer.zero_grad()
    assert handle.state["step"] == 4
    assert all(param.isfinite().all() for param in model.parameters())


def test_the_outer_step_runs_even_if_one_rank_has_no_gradients():
    run_on_device(2, check_skipped_round)
