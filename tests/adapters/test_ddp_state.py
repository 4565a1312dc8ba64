"""Tests of `as_ddp_hook` over many steps: state, checkpoints, several models, uneven inputs and cleanup."""

from __future__ import annotations

import copy
import gc
import io
import time
import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable.replicate import replicate
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.support.ddp_and_loop import (
    CAP,
    LEAFWISE,
    MODES,
    MOMENTUM,
    ROWS,
    STATEFUL,
    Branches,
    Crossed,
    Trio,
    batch,
    gradients,
    same,
    seeded,
    squares,
)
from tests.support.oracle import same_state
from tests.support.ranks import in_turn, on_ranks

# State --------------------------------------------------------------------------------------------------------------


def bytes_of(value: Any) -> io.BytesIO:
    file = io.BytesIO()
    torch.save(value, file)
    file.seek(0)
    return file


@on_ranks(2, 4, 3, 2, row=in_turn(["low rank", "residuals"]), mode=("plain", "view", "find unused", "static"))
def test_hook_state_matches_sync_grads_state(rank: int, n: int, row: str, mode: str):
    # Residuals by bucket index were mixed up when DDP rebuilt its buckets: pytorch#48867, #51427, #55271.
    # torch's PowerSGD hook aborts on 4 ranks with several buckets.
    trio = Trio(seeded(Crossed), STATEFUL[row], watch=True, **MODES[mode])
    for step in range(5):
        trio.step(squares(batch(step, rank, 3, 4)))
    assert len(trio.calls) > 5, f"{trio.calls}"
    residuals: list[Any] = [None] * n
    dist.all_gather_object(residuals, trio.hook.state["error_feedback"]["residual"]["first.weight"])
    assert all(bool(residual.any()) for residual in residuals), f"{residuals}"
    assert not torch.equal(residuals[0], residuals[1])


@on_ranks(2, row=STATEFUL)
def test_checkpoint_resumes_exactly_with_a_different_bucket_size(rank: int, n: int, row: str):
    # pytorch#75666, #102721: state by bucket index did not survive.
    view = [*STATEFUL].index(row) % 2 == 1
    trio = Trio(seeded(Crossed), STATEFUL[row], watch=True)
    for step in range(3):
        trio.step(squares(batch(step, rank, 3, 4)))
    saved = bytes_of((trio.ddp.module.state_dict(), trio.hook.state_dict()))
    before = len(trio.calls)
    for step in range(3, 6):
        trio.step(squares(batch(step, rank, 3, 4)))
    assert len(trio.calls) - before > 6
    params, state = torch.load(saved, weights_only=True)
    model = seeded(Crossed)
    model.load_state_dict(params)
    resumed = Trio(model, STATEFUL[row], cap=3 * CAP, gradient_as_bucket_view=view, find_unused_parameters=view)
    resumed.hook.load_state_dict(state)
    assert resumed.hook.state["step"] == 3
    resumed.state = state
    for step in range(3, 6):
        resumed.step(squares(batch(step, rank, 3, 4)))
    same(gradients(model), gradients(trio.ddp.module), "gradients")
    same(dict(model.named_parameters()), dict(trio.ddp.module.named_parameters()), "parameters")
    same_state(resumed.hook.state, trio.hook.state, "state")
    assert trio.hook.state["step"] == 6


@on_ranks(2)
def test_the_hook_starts_from_the_state_that_it_is_given(rank: int, n: int):
    ddp = DistributedDataParallel(nn.Linear(1, 1, bias=False))
    pipeline = pc.chain(pc.error_feedback(), pc.compress("bf16"), pc.all_to_all_avg())
    state = pipeline.init(ddp)
    state["error_feedback"]["residual"]["weight"] = torch.full((1, 1), 4.0)
    ddp.register_comm_hook(None, pc.as_ddp_hook(pipeline, ddp, state=state))
    ddp(torch.ones(1)).backward()
    assert ddp.module.weight.grad.item() == 1 + 4


@on_ranks()
def test_later_steps_do_not_mutate_a_previously_read_state(rank: int, n: int):
    ddp = DistributedDataParallel(seeded(Crossed), bucket_cap_mb=CAP)
    hook = pc.as_ddp_hook(MOMENTUM.pipeline, ddp)
    ddp.register_comm_hook(None, hook)
    squares(batch(0, rank, 3, 4))(ddp)
    before = hook.state
    snapshot = copy.deepcopy(before)
    squares(batch(1, rank, 3, 4))(ddp)
    assert before["step"] == 1
    assert hook.state["step"] == 2
    same_state(before, snapshot, "the state of the step before")


# Several models, cleanup and uneven inputs --------------------------------------------------------------------------


@on_ranks(row=in_turn(["clipped", "momentum"]), mode=("plain", "view", "find unused"))
def test_two_hooked_models_can_share_one_backward_pass(rank: int, n: int, row: str, mode: str):
    one, other = Trio(seeded(Branches), ROWS[row], **MODES[mode]), Trio(seeded(Crossed), ROWS[row], **MODES[mode])
    for step in range(4):
        x = batch(step, rank, 3, 4)
        for first, second in zip(one.models, other.models, strict=True):
            first.zero_grad()
            second.zero_grad()
            (first(x, range(5)).pow(2).sum() + second(first(x * 2, range(5))).sum()).backward()
        for trio in (one, other):
            trio.compare()
            trio.descend()


@on_ranks(2, row=("ring", "residuals"))
def test_hook_supports_composable_replicate(rank: int, n: int, row: str):
    # torch's composable replicate is DDP behind a module of the same kind.
    pipeline = {**ROWS, **STATEFUL}[row].pipeline
    loop = seeded(Crossed)
    model = replicate(copy.deepcopy(loop), bucket_cap_mb=CAP)
    hook = pc.as_ddp_hook(pipeline, model)
    model.register_comm_hook(None, hook)
    state: Any = None
    for step in range(4):
        for each in (model, loop):
            each.zero_grad()
            squares(batch(step, rank, 3, 4))(each)
        state = pc.sync_grads(pipeline, loop, state)
        same(gradients(model), gradients(loop), f"step {step}")
        same_state(hook.state, state, f"step {step}, state")


@on_ranks(row=("clipped", "momentum"), mode=("plain", "static"))
def test_ddp_is_freed_with_its_hook(rank: int, n: int, row: str, mode: str):
    # DDP and the hook's state kept each other alive: pytorch#63211.
    ddp = DistributedDataParallel(seeded(Crossed), bucket_cap_mb=CAP, **MODES[mode])
    hook = pc.as_ddp_hook(ROWS[row].pipeline, ddp)
    ddp.register_comm_hook(None, hook)
    for step in range(3):
        squares(batch(step, rank, 3, 4))(ddp)
    parameter = weakref.ref(ddp.module.scale)
    alive = {"ddp": weakref.ref(ddp), "module": weakref.ref(ddp.module), "hook": weakref.ref(hook)}
    gc.collect()  # collect the garbage that DDP's constructor leaves, with or without a hook
    gc.disable()
    try:
        del ddp, hook
        for _ in range(100):  # the communication thread may still hold references
            left = [name for name, ref in {**alive, "parameter": parameter}.items() if ref() is not None]
            time.sleep(0.01 * bool(left))
        assert not left, f"still alive: {left}"
    finally:
        gc.enable()


@on_ranks(row=("ring", "clipped", "leafwise", "residuals", "low rank"), mode=in_turn(["plain", "find unused"]))
def test_ddp_join_with_uneven_batches_matches_sync_grads(rank: int, n: int, row: str, mode: str):
    # Collectives did not match: pytorch#61020.
    pipeline = {**ROWS, **STATEFUL, "leafwise": LEAFWISE}[row].pipeline
    batches = (3, 5, 4, 1)[rank]
    loop = seeded(Crossed)
    plain, ddp = (DistributedDataParallel(copy.deepcopy(loop), bucket_cap_mb=CAP, **MODES[mode]) for _ in range(2))
    hook = pc.as_ddp_hook(pipeline, None if row == "leafwise" else ddp)
    ddp.register_comm_hook(None, hook)
    state: Any = None

    def descend(model: nn.Module) -> None:
        with torch.no_grad():
            for p in model.parameters():
                p -= 0.01 * p.grad

    for model in (ddp, plain):
        with model.join():
            for step in range(batches):
                model.zero_grad()
                squares(batch(step, rank, 3, 4))(model)
                descend(model)
    for step in range(5):  # a joined rank contributes zeros, and keeps its residual
        loop.zero_grad()
        residuals = {}
        if step < batches:
            squares(batch(step, rank, 3, 4))(loop)
        elif "error_feedback" in (state or {}):
            residuals = state["error_feedback"]["residual"]
            zeros = {name: torch.zeros_like(e) for name, e in residuals.items()}
            state = {**state, "error_feedback": {"residual": zeros}}
        state = pc.sync_grads(pipeline, loop, state)
        for name, e in residuals.items():
            state["error_feedback"]["residual"][name] += e
        descend(loop)
    same_state(hook.state, state, "state")
    same(dict(ddp.module.named_parameters()), dict(loop.named_parameters()), "hook and loop")
    if row == "ring":
        for p, q in zip(ddp.module.parameters(), plain.module.parameters(), strict=True):
            assert torch.allclose(p, q, rtol=1e-4, atol=1e-5), f"{p}, plain DDP {q}"
