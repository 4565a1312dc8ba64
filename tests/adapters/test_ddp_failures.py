"""`as_ddp_hook` where something goes wrong: what is refused, and what ranks hear of each other."""

from __future__ import annotations

import copy
import gc
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.errors import CallMismatchError
from tests.support.ddp_and_loop import (
    CAP,
    CLIPPED,
    CLIPPED_FIRST,
    FUSE,
    LEAFWISE,
    MEAN,
    MODES,
    MOMENTUM,
    RING,
    ROWS,
    Boom,
    Branches,
    Crossed,
    Trio,
    averaging,
    batch,
    fused,
    gradients,
    momentum,
    right,
    seeded,
    squares,
)
from tests.support.ranks import in_turn, on_ranks
from tests.support.tables import PIPELINES, Row

pytestmark = pytest.mark.usefixtures("_transports_in_turn")

# A backward pass that breaks off --------------------------------------------------------------------------------------


def no_gradient(grad: Tensor) -> Tensor:
    raise Boom("no gradient")


@on_ranks(mode=("plain", "find unused", "static"), row=in_turn(["clipped", "momentum"]))
def test_a_backward_that_breaks_off_before_the_first_bucket(rank: int, n: int, mode: str, row: str):
    trio = Trio(seeded(Crossed), ROWS[row], **MODES[mode])
    for step in range(5):
        if step in (1, 3):
            out = trio.ddp(batch(step, rank, 3, 4))
            out.register_hook(no_gradient)
            with pytest.raises(Boom, match="no gradient"):
                out.sum().backward()
        trio.step(squares(batch(step, rank, 3, 4)))


@on_ranks(mode=("plain", "find unused", "static, view"), row=("momentum",))
def test_a_backward_that_breaks_off_between_buckets(rank: int, n: int, mode: str, row: str):
    # DDP itself cannot go on then, with any hook or none; a new DDP around the model can, with the same hook.
    trio = Trio(seeded(Branches), ROWS[row], watch=True, **MODES[mode])
    used = range(5)
    for step in range(3):
        trio.step(squares(batch(step, rank, 3, 4), used))
    trio.calls.clear()
    handle = trio.ddp.module.branches[1].register_full_backward_hook(lambda module, before, after: no_gradient(after))
    with pytest.raises(Boom, match="no gradient"):
        squares(
            batch(
                9,
                rank,
                3,
                4,
            ).requires_grad_(),
            used,
        )(trio.ddp)
    assert 0 < len(trio.calls) < 5, f"{trio.calls}"
    handle.remove()
    with pytest.raises(RuntimeError, match="Expected to have finished reduction"):
        squares(batch(9, rank, 3, 4), used)(trio.ddp)
    model = trio.ddp.module
    model.zero_grad()
    del trio.ddp
    gc.collect()
    trio.ddp = DistributedDataParallel(model, bucket_cap_mb=2 * CAP, **MODES[mode])
    trio.ddp.register_comm_hook(None, trio.hook)
    for step in range(3, 6):
        trio.step(squares(batch(step, rank, 3, 4), used))


@on_ranks(mode=("plain", "view"))
def test_a_backward_that_breaks_off_on_one_rank(rank: int, n: int, mode: str):
    # The others had begun, and waited for it until the group's timeout. (With find_unused_parameters they still do, in
    # a collective of DDP's own.)
    trio = Trio(seeded(Branches), MOMENTUM, **MODES[mode])
    for step in range(3):
        trio.step(squares(batch(step, rank, 3, 4), range(5)))
    culprit = n - 1
    branch = trio.ddp.module.branches[1]
    if rank == culprit:
        branch.register_full_backward_hook(lambda module, before, after: no_gradient(after))
    with pytest.raises(Boom if rank == culprit else pc.PeerLostError) as caught:
        squares(batch(9, rank, 3, 4).requires_grad_(), range(5))(trio.ddp)
    if rank != culprit:
        assert f"rank {culprit} failed" in str(caught.value), str(caught.value)
        assert "backward pass on this rank broke off" in str(caught.value), str(caught.value)
    del caught
    loop = trio.loop
    for step in range(2):  # the group is as good as new
        loop.zero_grad()
        squares(batch(step, rank, 3, 4), range(5))(loop)
        raw = gradients(loop)
        pc.sync_grads(RING.pipeline, loop)
        right(gradients(loop), RING, raw, f"step {step}")


# Stages and gradients that are wrong ----------------------------------------------------------------------------------


@dataclass(frozen=True, repr=False)
class halving(pc.Transform):
    """Wrong: gives another dtype back."""

    async def update(self, inner: pc.Pipeline, tree: Any, state: Any, comm: pc.Comm) -> Any:
        out, inner_state = await inner.apply(tree, state["inner"], comm)
        return {path: leaf.half() for path, leaf in out.items()}, {"inner": inner_state}


@dataclass(frozen=True, repr=False)
class shortening(pc.Pipeline):
    """Wrong: gives one element of each leaf back, which would broadcast."""

    async def apply(self, tree: Any, state: Any, comm: pc.Comm) -> Any:
        return {path: leaf.reshape(-1)[:1] for path, leaf in tree.items()}, state


@dataclass(frozen=True, repr=False)
class dropping(pc.Pipeline):
    """Wrong: loses a leaf."""

    async def apply(self, tree: Any, state: Any, comm: pc.Comm) -> Any:
        return dict(list(tree.items())[1:]), state


WRONG = {
    "halving": pc.chain(halving(), pc.ring_reduce()),
    "shortening": pc.chain(pc.ring_reduce(), shortening()),
    "dropping": pc.chain(pc.ring_reduce(), dropping()),
}


@on_ranks(which=WRONG)
def test_a_stage_that_gives_something_else_back_is_named(rank: int, n: int, which: str):
    # The wrong thing in DDP's future fails far away: pytorch#62074.
    ddp = DistributedDataParallel(seeded(Crossed), bucket_cap_mb=CAP)
    ddp.register_comm_hook(None, pc.as_ddp_hook(WRONG[which], ddp))
    for _ in range(2):
        with pytest.raises(pc.PipelineError, match=which):
            squares(batch(0, rank, 3, 4))(ddp)


@on_ranks(given=("ddp", "nothing"))
def test_sparse_gradients_are_those_of_plain_ddp(rank: int, n: int, given: str):
    class Words(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.embedding = nn.Embedding(n + 1, 3, sparse=True)
            self.linear = nn.Linear(3, 2)

        def forward(self, x: Tensor) -> Tensor:
            return self.linear(self.embedding(x))

    model = seeded(Words)
    plain = DistributedDataParallel(copy.deepcopy(model))
    ddp = DistributedDataParallel(model)
    words = torch.tensor([rank, rank + 1])
    squares(words)(plain)
    ddp.register_comm_hook(None, pc.as_ddp_hook(pc.ring_reduce(), ddp if given == "ddp" else None))
    for _ in range(3):  # across the rebuild of the buckets
        ddp.zero_grad()
        squares(words)(ddp)
        assert model.embedding.weight.grad.is_sparse
        for got, expected in zip(ddp.parameters(), plain.parameters(), strict=True):
            torch.testing.assert_close(got.grad.to_dense(), expected.grad.to_dense())


# A rank that raises ---------------------------------------------------------------------------------------------------


@pc.reducer
async def fragile(x: Tensor, comm: pc.Comm) -> Tensor:
    """The mean, or a blown fuse."""
    others = [peer for peer in range(comm.size) if peer != comm.rank]
    received = await comm.exchange(
        send=dict.fromkeys(others, comm.encode(fused(x))), recv=dict.fromkeys(others, x.numel())
    )
    parts = [x if rank == comm.rank else comm.decode(received[rank]) for rank in range(comm.size)]
    return torch.stack(parts).double().mean(0).to(x.dtype)


FRAGILE = {
    "before": Row(pc.chain(pc.stateless(fused), momentum(), pc.bucketize(256), pc.ring_reduce()), ()),
    "after": Row(pc.chain(pc.bucketize(256), pc.ring_reduce(), pc.stateless(fused)), MEAN),
    "within": Row(fragile(), MEAN),
    "within, by bucket": Row(fragile(), MEAN),
}


def failing(trio: Trio, x: Tensor, kind: type[Exception] | None, *parts: str) -> None:
    """A backward pass that raises just that."""
    trio.ddp.zero_grad()
    caught: Exception | None = None
    try:
        squares(x)(trio.ddp)
    except Exception as error:
        caught = error
    assert type(caught) is (kind or type(None)), f"expected {kind}, got {caught!r}"
    for part in parts:
        assert part in str(caught), f"{part!r} is not in {str(caught)!r}"


@on_ranks(2, 2, 2, 3, where=FRAGILE, mode=("plain", "find unused", "static"))
def test_a_rank_that_raises_at_step_2(rank: int, n: int, where: str, mode: str):
    # The others hung, or the next step was poisoned: pytorch#53212.
    given = "nothing" if "bucket" in where else "ddp"
    trio = Trio(seeded(Crossed), FRAGILE[where], given=given, **MODES[mode])
    trio.step(squares(batch(0, rank, 3, 4)))
    culprit = n - 1
    ends_earlier = where == "after" and mode == "plain"  # else ranks tell each other what was used
    if rank == culprit:
        FUSE["left"] = 1
        failing(trio, batch(1, rank, 3, 4), Boom, "the fuse blew")
    elif ends_earlier:
        failing(trio, batch(1, rank, 3, 4), None)  # it had ended here
    else:
        failing(trio, batch(1, rank, 3, 4), pc.PeerLostError, f"rank {culprit}", "Boom", "the fuse blew")
    if ends_earlier:
        failing(trio, batch(2, rank, 3, 4), pc.PeerLostError, f"rank {culprit}", "previous call failed", "restore")
    for step in range(3, 5):
        trio.step(squares(batch(step, rank, 3, 4)))


@on_ranks(where=in_turn(["before", "after"]), mode=("plain", "find unused", "static"))
def test_all_ranks_raise(rank: int, n: int, where: str, mode: str):
    trio = Trio(seeded(Crossed), FRAGILE[where], **MODES[mode])
    for step in range(4):
        if step in (0, 2):
            FUSE["left"] = 1
            failing(trio, batch(9, rank, 3, 4), Boom, "the fuse blew")
        trio.step(squares(batch(step, rank, 3, 4)))


@on_ranks()
def test_ranks_with_other_hooks_are_told(rank: int, n: int):
    trio = Trio(seeded(Crossed), CLIPPED if rank == 1 else CLIPPED_FIRST)
    for _ in range(2):
        failing(trio, batch(0, rank, 3, 4), CallMismatchError, "different pipelines", "rank 0", "rank 1")
    Trio(seeded(Crossed), CLIPPED).step(squares(batch(1, rank, 3, 4)))


@on_ranks()
def test_the_module_of_another_ddp_is_refused(rank: int, n: int):
    ddp = DistributedDataParallel(seeded(Crossed))
    ddp.register_comm_hook(None, pc.as_ddp_hook(RING.pipeline, seeded(Crossed)))
    for _ in range(3):
        with pytest.raises(pc.PipelineError, match=r"the module it was made for does not have; pass the module inside"):
            squares(batch(0, rank, 3, 4))(ddp)


@pytest.mark.usefixtures("_both_transports")
@on_ranks(2)
def test_parameters_that_never_come_are_named_in_time(rank: int, n: int):
    # With static_graph DDP waits in the first backward's last callback, so no callback can tell the hook the end.
    model = seeded(Branches)
    parent = nn.ModuleList([model, nn.Linear(2, 2)])
    ddp = DistributedDataParallel(model, bucket_cap_mb=CAP, static_graph=True)
    group = dist.new_group(timeout=timedelta(seconds=3))
    ddp.register_comm_hook(None, pc.as_ddp_hook(CLIPPED.pipeline, parent, group=group))
    with pytest.raises(pc.PeerLostError, match=r"no gradient of '1.weight' and 1 more arrived.*give the DDP module"):
        squares(batch(0, rank, 3, 4), range(5))(ddp)


# What is refused before any training ----------------------------------------------------------------------------------


@pytest.mark.parametrize("row", PIPELINES, ids=lambda row: row.id)
def test_only_consensus_is_accepted(row: Row):
    model = Crossed()
    if row.pipeline.consensus:
        hook = pc.as_ddp_hook(row.pipeline, model)
        assert repr(hook) == f"as_ddp_hook({row.pipeline!r})"
        assert hook.state == hook.state_dict() == row.pipeline.init(model) == {}
    else:
        with pytest.raises(pc.PipelineError, match="ranks would end with different gradients") as caught:
            pc.as_ddp_hook(row.pipeline, model)
        assert repr(row.pipeline) in str(caught.value)
        assert "average()" in str(caught.value)


def test_state_needs_the_module():
    pipeline = MOMENTUM.pipeline
    with pytest.raises(pc.PipelineError, match=r"write as_ddp_hook\(pipeline, module\)") as caught:
        pc.as_ddp_hook(pipeline)
    assert repr(pipeline) in str(caught.value)
    assert pc.as_ddp_hook(pipeline, Crossed()).pipeline == pipeline


@pytest.mark.parametrize(
    "pipeline",
    [LEAFWISE.pipeline, CLIPPED.pipeline, pc.ring_reduce(), fragile(), pc.chain(pc.bucketize(), pc.all_reduce())],
)
def test_stateless_pipelines_need_no_module(pipeline: pc.Pipeline):
    assert pc.as_ddp_hook(pipeline).state_dict() == {}


def test_what_is_no_pipeline_is_refused():
    with pytest.raises(pc.PipelineError, match="the pipeline comes first; got dict"):
        pc.as_ddp_hook({"w": torch.ones(2)})
    with pytest.raises(pc.PipelineError, match=r"function squares.*stateless"):
        pc.as_ddp_hook(squares)
    with pytest.raises(pc.PipelineError, match=r"expected a pipeline, got Bucketize: bucketize\(\)"):
        pc.as_ddp_hook(pc.bucketize())
    with pytest.raises(ValueError, match=r"call it: ring_reduce\(\)"):
        pc.as_ddp_hook("ring_reduce")


def test_pipelines_that_work_on_parameters_are_refused():
    with pytest.raises(pc.PipelineError, match=r"averaging\(\).*works on parameters.*use sync_params"):
        pc.as_ddp_hook(averaging(), Crossed())
    with pytest.raises(pc.PipelineError, match=r"works on parameters.*use sync_params"):
        pc.as_ddp_hook(pc.chain(pc.clip_by_value(1.0), averaging()), Crossed())


def test_state_of_another_pipeline_is_refused():
    model = Crossed()
    hook = pc.as_ddp_hook(MOMENTUM.pipeline, model)
    assert hook.state["step"] == 0
    assert hook.state["momentum"]["m"].keys() == dict(model.named_parameters()).keys()
    for wrong in ({}, {"step": 1}, {"step": 1, "other": {}}, {**hook.state, "other": {}}):
        with pytest.raises(pc.PipelineError, match=r"expected the keys \['step', 'momentum'\]"):
            hook.load_state_dict(wrong)
    assert hook.state["step"] == 0
    hook.load_state_dict({**hook.state, "step": 5})
    assert hook.state_dict()["step"] == 5
    with pytest.raises(pc.PipelineError, match="expected the keys"):
        pc.as_ddp_hook(RING.pipeline, model).load_state_dict(hook.state)
