"""Test that a model whose used parameters change between steps is sent once, during backward, with DDP's result."""

import copy
import random
import time
from contextlib import nullcontext

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from tests.support.checks import new_group
from tests.support.ranks import in_turn, on_ranks

PIPELINE = pc.chain(pc.bucketize("2KiB"), pc.all_to_all_avg())
WIDTH, DEPTH, WARMUP = 18, 8, 4


class Layers(nn.ModuleList):
    """Runs the layers whose indices are `chosen`. The last is never used."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__([nn.Linear(WIDTH, WIDTH) for _ in range(DEPTH + 1)])
        self.is_reentrant = False

    def forward(self, x, chosen):
        for index in chosen:
            x = x + (checkpoint(self[index], x, use_reentrant=True) if self.is_reentrant else self[index](x)).tanh()
        return x.square().mean()


def choose_layers(kind, rank, step):
    if kind == "a head for each task":
        return [0, 1, 2 + step % 3]
    generator = random.Random(f"{step} {rank if kind == 'experts' else 0}")
    return sorted(generator.sample(range(DEPTH), 3 if kind == "experts" else 6))


def attach_to(model, wrapper, pipeline=PIPELINE):
    group = new_group()
    if wrapper == "DDP":
        model = DistributedDataParallel(model, process_group=group, find_unused_parameters=True)
    return model, pc.attach(pipeline, model, group=group)


def take_step(model, no_sync, kind, rank, step, passes=1):
    model.zero_grad()
    for index in range(passes):
        x = torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(100 * step + 10 * index + rank))
        with no_sync() if index + 1 < passes else nullcontext():
            model(x.requires_grad_(), choose_layers(kind, rank, passes * step + index)).backward()
    return [param.grad for param in model.parameters()]


def assert_sent_once(rank, n, wrapper, kind, passes=1, is_reentrant=False):
    layers = Layers()
    rival = DistributedDataParallel(copy.deepcopy(layers), find_unused_parameters=True)
    layers.is_reentrant = is_reentrant
    model, handle = attach_to(layers, wrapper)
    for step in range(WARMUP + 10):
        with pc.traffic() as sent:
            grads = take_step(model, handle.no_sync, kind, rank, step, passes)
        torch.testing.assert_close(grads, take_step(rival, rival.no_sync, kind, rank, step, passes))
        assert grads[-1] is None
        used = sum(grad.nbytes for grad in grads if grad is not None)
        assert step < WARMUP or sent.bytes == 2 * (n - 1) * used // n, f"step {step}"
    handle.remove()


@on_ranks(2, 3, wrapper=["DDP", "plain"], kind=["LayerDrop", "a head for each task", "experts"], passes=in_turn([1, 2]))
def test_changing_parameters_are_sent_once_with_the_result_of_ddp(rank, n, wrapper, kind, passes):
    assert_sent_once(rank, n, wrapper, kind, passes)


@on_ranks(2, kind=["LayerDrop", "experts"])
def test_parameters_that_reentrant_checkpoints_hide_are_sent_once(rank, n, kind):
    assert_sent_once(rank, n, "plain", kind, is_reentrant=True)


@on_ranks(2, wrapper=["DDP", "plain"])
def test_a_stateful_pipeline_gives_the_bits_of_sync_grads(rank, n, wrapper):
    pipeline = pc.chain(pc.error_feedback(), pc.bucketize("2KiB"), pc.compress("int8"), pc.average())
    rival, state = Layers(), None
    model, handle = attach_to(Layers(), wrapper, pipeline)
    for step in range(WARMUP + 6):
        grads = take_step(model, nullcontext, "experts", rank, step)
        take_step(rival, nullcontext, "experts", rank, step)
        state = pc.sync_grads(pipeline, rival, state)
        torch.testing.assert_close(grads, [param.grad for param in rival.parameters()], rtol=0, atol=0)
    handle.remove()


@on_ranks(2)
def test_a_gradient_that_only_one_ranks_prediction_misses_is_not_lost(rank, n):
    layers, rival = Layers(), Layers()
    model, handle = attach_to(layers, "plain")
    for step in range(WARMUP + 1):
        for each in (model, rival):
            each.zero_grad()
            x = torch.full((1, WIDTH), 1.0 + rank, requires_grad=True)
            # Rank 1 predicts layer 7, so the union is right although the checkpoint hides it from rank 0.
            is_hidden = step == WARMUP and rank == 0
            x = checkpoint(each[7], x, use_reentrant=True) if is_hidden else each[7](x)
            if is_hidden:
                x.register_hook(lambda _: time.sleep(0.2))  # so that its bucket is sent first
            each(x, [0, 1 + step]).backward()
        pc.sync_grads(PIPELINE, rival)
        torch.testing.assert_close(*([param.grad for param in each.parameters()] for each in (model, rival)))
    handle.remove()


@on_ranks(2, wrapper=["DDP", "plain"])
def test_buckets_are_still_sent_during_backward(rank, n, wrapper):
    layers, group = Layers(), new_group()
    model = layers
    if wrapper == "DDP":
        model = DistributedDataParallel(layers, process_group=group, find_unused_parameters=True, bucket_cap_mb=0.001)
    handle = pc.attach(PIPELINE, model, group=group)

    def wait_for_traffic(_):
        deadline = time.monotonic() + 10
        while not sent.bytes:
            assert time.monotonic() < deadline, "nothing was sent before the first layer's backward"
            time.sleep(0.001)

    def hold_backward(module, inputs, output):
        output.register_hook(wait_for_traffic)

    for step in range(WARMUP + 4):
        if step == WARMUP:
            layers[0].register_forward_hook(hold_backward)
        model.zero_grad()
        with pc.traffic() as sent:
            model(torch.ones(1, WIDTH), [0, 1 + (step + 3 * rank) % (DEPTH - 1)]).backward()
    handle.remove()


@on_ranks(2)
def test_changes_along_one_mesh_dim_do_not_affect_a_later_handle_along_another(rank, n):
    mesh, model = init_device_mesh("cpu", (2, 1), mesh_dim_names=("outer", "inner")), Layers()
    for axis in ("inner", "outer"):
        handle = pc.attach(pc.chain(pc.bucketize("2KiB"), pc.average(axis=axis)), model, group=mesh)
        for step in range(3):
            model.zero_grad()
            model(torch.full((WIDTH,), rank + 1.0), [0, 1 + step % 2 if (axis, rank) == ("inner", 1) else 1]).backward()
        handle.remove()
    reference = Layers()
    (sum(reference(torch.full((WIDTH,), each + 1.0), [0, 1]) for each in range(n)) / n).backward()
    torch.testing.assert_close(model[1].weight.grad, reference[1].weight.grad)
