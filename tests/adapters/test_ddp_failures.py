"""Tests of failures under `as_ddp_hook`: rejected arguments, and errors that propagate between ranks."""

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

# A backward pass that fails -------------------------------------------------------------------------------------------


def no_gradient(grad: Tensor) -> Tensor:
    raise Boom("no gradient")


@on_ranks(mode=("plain", "find unused", "static"), row=in_turn(["clipped", "momentum"]))
def test_training_continues_after_backward_fails_before_the_first_bucket(rank: int, n: int, mode: str, row: str):
    trio = Trio(seeded(Crossed), ROWS[row], **MODES[mode])
    for step in range(5):
        if step in (1, 3):
            out = trio.ddp(batch(step, rank, 3, 4))
            out.register_hook(no_gradient)
            with pytest.raises(Boom, match="no gradient"):
                out.sum().backward()
        trio.step(squares(batch(step, rank, 3, 4)))


@on_ranks(mode=("plain", "find unused", "static, view"), row=("momentum",))
def test_hook_is_reusable_in_a_new_ddp_after_backward_fails_between_buckets(rank: int, n: int, mode: str, row: str):
    # DDP itself cannot continue, with or without a hook; a new DDP around the model can reuse the hook.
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
def test_backward_failure_on_one_rank_raises_peer_lost_error_on_its_peers(rank: int, n: int, mode: str):
    # The peers must not wait for the failed rank until the group's timeout. (With find_unused_parameters they do, in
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
        assert "backward pass on this rank was interrupted" in str(caught.value), str(caught.value)
    del caught
    loop = trio.loop
    for step in range(2):  # the group still works
        loop.zero_grad()
        squares(batch(step, rank, 3, 4), range(5))(loop)
        raw = gradients(loop)
        pc.sync_grads(RING.pipeline, loop)
        right(gradients(loop), RING, raw, f"step {step}")


# Stages and gradients that are wrong ----------------------------------------------------------------------------------


@dataclass(frozen=True, repr=False)
class halving(pc.Transform):
    """An invalid transform that changes the dtype of the leaves to float16."""

    async def update(self, inner: pc.Pipeline, tree: Any, state: Any, comm: pc.Comm) -> Any:
        out, inner_state = await inner.apply(tree, state["inner"], comm)
        return {path: leaf.half() for path, leaf in out.items()}, {"inner": inner_state}


@dataclass(frozen=True, repr=False)
class shortening(pc.Pipeline):
    """An invalid pipeline that returns one element of each leaf, which would silently broadcast."""

    async def apply(self, tree: Any, state: Any, comm: pc.Comm) -> Any:
        return {path: leaf.reshape(-1)[:1] for path, leaf in tree.items()}, state


@dataclass(frozen=True, repr=False)
class dropping(pc.Pipeline):
    """An invalid pipeline that drops the first leaf."""

    async def apply(self, tree: Any, state: Any, comm: pc.Comm) -> Any:
        return dict(list(tree.items())[1:]), state


WRONG = {
    "halving": pc.chain(halving(), pc.ring_reduce()),
    "shortening": pc.chain(pc.ring_reduce(), shortening()),
    "dropping": pc.chain(pc.ring_reduce(), dropping()),
}


@on_ranks(which=WRONG)
def test_error_names_a_stage_that_changes_dtype_shape_or_tree_structure(rank: int, n: int, which: str):
    # An invalid tensor in DDP's future causes an error far from its source: pytorch#62074.
    ddp = DistributedDataParallel(seeded(Crossed), bucket_cap_mb=CAP)
    ddp.register_comm_hook(None, pc.as_ddp_hook(WRONG[which], ddp))
    for _ in range(2):
        with pytest.raises(pc.PipelineError, match=which):
            squares(batch(0, rank, 3, 4))(ddp)


@on_ranks(given=("ddp", "nothing"))
def test_sparse_gradients_match_plain_ddp(rank: int, n: int, given: str):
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
    """Return the mean over the ranks, or raise `Boom` if the test has scheduled a failure through `FUSE`."""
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


def assert_backward_raises(trio: Trio, x: Tensor, kind: type[Exception] | None, *parts: str) -> None:
    """Assert that backward raises exactly `kind` with all `parts` in its message, or succeeds if `kind` is None."""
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
def test_stage_error_on_one_rank_propagates_and_later_steps_succeed(rank: int, n: int, where: str, mode: str):
    # The others hung, or the next step was poisoned: pytorch#53212.
    given = "nothing" if "bucket" in where else "ddp"
    trio = Trio(seeded(Crossed), FRAGILE[where], given=given, **MODES[mode])
    trio.step(squares(batch(0, rank, 3, 4)))
    culprit = n - 1
    ends_earlier = where == "after" and mode == "plain"  # otherwise ranks exchange usage flags
    if rank == culprit:
        FUSE["left"] = 1
        assert_backward_raises(trio, batch(1, rank, 3, 4), Boom, "the fuse blew")
    elif ends_earlier:
        assert_backward_raises(trio, batch(1, rank, 3, 4), None)  # this rank's call had already finished
    else:
        assert_backward_raises(trio, batch(1, rank, 3, 4), pc.PeerLostError, f"rank {culprit}", "Boom", "the fuse blew")
    if ends_earlier:
        assert_backward_raises(
            trio, batch(2, rank, 3, 4), pc.PeerLostError, f"rank {culprit}", "previous call failed", "restore"
        )
    for step in range(3, 5):
        trio.step(squares(batch(step, rank, 3, 4)))


@on_ranks(where=in_turn(["before", "after"]), mode=("plain", "find unused", "static"))
def test_training_continues_after_a_stage_raises_on_all_ranks(rank: int, n: int, where: str, mode: str):
    trio = Trio(seeded(Crossed), FRAGILE[where], **MODES[mode])
    for step in range(4):
        if step in (0, 2):
            FUSE["left"] = 1
            assert_backward_raises(trio, batch(9, rank, 3, 4), Boom, "the fuse blew")
        trio.step(squares(batch(step, rank, 3, 4)))


@on_ranks()
def test_different_pipelines_across_ranks_raise_call_mismatch_error(rank: int, n: int):
    trio = Trio(seeded(Crossed), CLIPPED if rank == 1 else CLIPPED_FIRST)
    for _ in range(2):
        assert_backward_raises(trio, batch(0, rank, 3, 4), CallMismatchError, "different pipelines", "rank 0", "rank 1")
    Trio(seeded(Crossed), CLIPPED).step(squares(batch(1, rank, 3, 4)))


@on_ranks()
def test_hook_built_for_a_different_module_raises(rank: int, n: int):
    ddp = DistributedDataParallel(seeded(Crossed))
    ddp.register_comm_hook(None, pc.as_ddp_hook(RING.pipeline, seeded(Crossed)))
    for _ in range(3):
        with pytest.raises(pc.PipelineError, match=r"not in the module passed to as_ddp_hook; pass the module that"):
            squares(batch(0, rank, 3, 4))(ddp)


@pytest.mark.usefixtures("_both_transports")
@on_ranks(2)
def test_timeout_error_names_parameters_whose_gradients_never_arrive(rank: int, n: int):
    # With static_graph DDP waits in the first backward's last callback, so no callback can tell the hook the end.
    model = seeded(Branches)
    parent = nn.ModuleList([model, nn.Linear(2, 2)])
    ddp = DistributedDataParallel(model, bucket_cap_mb=CAP, static_graph=True)
    group = dist.new_group(timeout=timedelta(seconds=3))
    ddp.register_comm_hook(None, pc.as_ddp_hook(CLIPPED.pipeline, parent, group=group))
    with pytest.raises(pc.PeerLostError, match=r"no gradient of '1.weight' and 1 more arrived.*pass the DDP module"):
        squares(batch(0, rank, 3, 4), range(5))(ddp)


# Arguments that are rejected before training --------------------------------------------------------------------------


@pytest.mark.parametrize("row", PIPELINES, ids=lambda row: row.id)
def test_hook_accepts_only_pipelines_with_equal_results_on_all_ranks(row: Row):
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


def test_stateful_pipeline_requires_the_module_argument():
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


def test_non_pipeline_argument_is_rejected():
    with pytest.raises(pc.PipelineError, match="the pipeline comes first; got dict"):
        pc.as_ddp_hook({"w": torch.ones(2)})
    with pytest.raises(pc.PipelineError, match=r"function squares.*stateless"):
        pc.as_ddp_hook(squares)
    with pytest.raises(pc.PipelineError, match=r"expected a pipeline, got Bucketize: bucketize\(\)"):
        pc.as_ddp_hook(pc.bucketize())
    with pytest.raises(ValueError, match=r"call it: ring_reduce\(\)"):
        pc.as_ddp_hook("ring_reduce")


def test_parameter_pipelines_are_rejected():
    with pytest.raises(pc.PipelineError, match=r"averaging\(\).*works on parameters.*use sync_params"):
        pc.as_ddp_hook(averaging(), Crossed())
    with pytest.raises(pc.PipelineError, match=r"works on parameters.*use sync_params"):
        pc.as_ddp_hook(pc.chain(pc.clip_by_value(1.0), averaging()), Crossed())


def test_state_of_another_pipeline_is_rejected():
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
