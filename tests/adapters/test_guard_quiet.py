"""Tests that the misuse checks of `attach` send nothing, and do not warn about unusual but correct training loops.

Warnings are errors in the test run.
"""

import contextlib
import copy
import warnings
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.adapters.replicas import (
    MEAN,
    OUTER_LR,
    Reference,
    assert_close,
    build_diloco,
    build_gan,
    build_gan_optimizers,
    build_model,
    build_sgd,
    compute_loss,
    flatten,
    take_gan_step,
    take_step,
    train,
)
from tests.support.ranks import in_turn, on_ranks

GANS = {"gan": {}, "n_critic": {"n_critic": 5}, "wgan": {"n_critic": 5, "clip": 0.01}}


def accumulate(model, step, rank, count, no_sync):
    model.zero_grad()
    for index in range(count):
        with no_sync() if index < count - 1 else contextlib.nullcontext():
            (compute_loss(model, count * step + index, rank) / count).backward()


def take_accumulated_step(model, optimizer, step, rank, no_sync=contextlib.nullcontext):
    accumulate(model, step, rank, 40, no_sync)
    optimizer.step()


def take_sam_step(model, optimizer, step, rank, no_sync=contextlib.nullcontext):
    """Take a step of sharpness-aware minimization (SAM) with gradient accumulation.

    Each micro-batch adds a perturbation to the weights and subtracts it again, which leaves rounding errors.
    """
    params, count = list(model.parameters()), 8
    model.zero_grad()
    for index in range(count):
        with no_sync():
            total = [param.grad for param in params]
            model.zero_grad()
            compute_loss(model, count * step + index, rank).backward()
        offsets = [0.05 * param.grad for param in params]
        for param, offset, grad in zip(params, offsets, total, strict=True):
            param.data += offset
            param.grad = grad
        with no_sync() if index < count - 1 else contextlib.nullcontext():
            (compute_loss(model, count * step + index, rank) / count).backward()
        for param, offset in zip(params, offsets, strict=True):
            param.data -= offset
    optimizer.step()


@on_ranks(2, loop=in_turn(["accumulation", "sam"]), kind=("plain", "ddp", "diloco"))
def test_many_backward_passes_per_step_do_not_warn(rank, n, loop, kind):
    function, steps = (take_accumulated_step, range(1, 3)) if loop == "accumulation" else (take_sam_step, range(1, 7))
    model = DistributedDataParallel(build_model()) if kind == "ddp" else build_model()
    optimizer = build_sgd(model)
    handle = pc.attach(build_diloco(2) if kind == "diloco" else MEAN, model, optimizer)
    train(model, optimizer, [0])
    train(model, optimizer, steps, partial(function, no_sync=handle.no_sync))
    reference = Reference(n, 2, OUTER_LR) if kind == "diloco" else Reference(n)
    assert_close(model, reference.train([0]).train(steps, function).models[rank])


@on_ranks(2, kind=("gan", "wgan"))
def test_gan_with_a_gradient_pipeline_per_model_does_not_warn(rank, n, kind):
    model, stock = build_gan(), nn.ModuleList(map(DistributedDataParallel, build_gan()))
    for part in model:
        pc.attach(MEAN, part)
    for each in (model, stock):
        train(each, build_gan_optimizers(each), range(10), partial(take_gan_step, **GANS[kind]))
    assert_close(model, stock)


@on_ranks(2, kind=GANS)
def test_gan_under_diloco_does_not_warn(rank, n, kind):
    model, function = build_gan(), partial(take_gan_step, **GANS[kind])
    optimizers = build_gan_optimizers(model)
    pc.attach(build_diloco(6), model, optimizers)
    with warnings.catch_warnings(record=True) as caught:  # an error on one rank would leave the other waiting
        warnings.simplefilter("always")
        train(model, optimizers, range(19), function)
    reference = Reference(n, 6, OUTER_LR, model=build_gan(), build_optimizer=build_gan_optimizers)
    assert_close(model, reference.train(range(19), function).models[rank])
    assert [str(each.message) for each in caught] == []


def build_lbfgs(model):
    return torch.optim.LBFGS(model.parameters(), lr=0.05, max_iter=8, history_size=2, tolerance_change=0)


def take_lbfgs_step(model, optimizer, step, rank):
    def evaluate():
        optimizer.zero_grad()
        loss = compute_loss(model, 0, rank)
        loss.backward()
        return loss

    optimizer.step(evaluate)


@on_ranks(2)
def test_lbfgs_matches_the_reference_without_warnings(rank, n):
    model, stock = build_model().double(), DistributedDataParallel(build_model().double())
    pc.attach(MEAN, model)
    for each in (model, stock):
        train(each, build_lbfgs(each), range(3), take_lbfgs_step)
    assert_close(model, stock)

    model = build_model().double()
    optimizer = build_lbfgs(model)
    pc.attach(build_diloco(2), model, optimizer)
    train(model, optimizer, range(9), take_lbfgs_step)
    reference = Reference(n, 2, OUTER_LR, build_optimizer=build_lbfgs)
    assert_close(model, reference.train(range(9), take_lbfgs_step).models[rank])


@on_ranks(2, restore=("load_state_dict", "copy_"))
def test_ema_weight_swaps_and_logging_collectives_do_not_warn(rank, n, restore):
    model, ema = build_model(), build_model()
    optimizer = build_sgd(model)
    pc.attach(build_diloco(4), model, optimizer)

    def assign(values, method):
        if method == "load_state_dict":
            model.load_state_dict(values)
        else:
            for name, tensor in model.state_dict().items():
                tensor.copy_(values[name])

    for step in range(21):
        model.zero_grad()
        loss = compute_loss(model, step, rank)
        loss.backward()
        dist.all_reduce(loss.detach())
        optimizer.step()
        for mean, param in zip(ema.parameters(), model.parameters(), strict=True):
            mean.detach().lerp_(param.detach(), 0.1)
        own = copy.deepcopy(model.state_dict())
        assign(ema.state_dict(), "load_state_dict")
        with torch.no_grad():
            dist.all_reduce(compute_loss(model, step, rank))
        assign(own, restore)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(21)).models[rank])


def count_collectives():
    return sum(group._get_sequence_number_for_group() for group in dist.distributed_c10d._world.pg_map)


@on_ranks(2, kind=("plain", "ddp"))
def test_local_steps_send_nothing(rank, n, kind):
    model = build_model(width=6)
    model.register_buffer("running_mean", torch.zeros(2))  # DDP would broadcast it in each forward pass
    model = DistributedDataParallel(model, find_unused_parameters=True) if kind == "ddp" else model
    optimizer = build_sgd(model)
    pc.attach(build_diloco(35), model, optimizer)
    for step in range(72):  # past the steps at which a gradient pipeline checks for drift
        before = count_collectives()
        with pc.traffic() as sent:
            take_step(model, optimizer, step, rank)
        if (step + 1) % 35:
            assert (count_collectives() - before, sent.bytes, sent.agreement_bytes) == (0, 0, 0), step
        else:
            assert sent.bytes == 4 * (len(flatten(model)) + 2)  # a ring of two ranks sends each float32 once
    before = count_collectives()
    dist.all_reduce(torch.zeros(1))
    assert count_collectives() == before + 1
    assert_close(model, Reference(n, 35, OUTER_LR, model=build_model(width=6)).train(range(72)).models[rank])
