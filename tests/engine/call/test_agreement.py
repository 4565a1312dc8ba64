"""Tests the consistency check: if the ranks' inputs or options differ, all ranks raise the same error."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

import ptcollect as pc
from tests.support.checks import RING, SYNC, all_of, assert_group_averages, collect_assertion_errors, equal, new_group
from tests.support.ranks import on_ranks


@on_ranks(2, 3, 4)
def test_the_check_option_sets_how_often_the_consistency_check_runs(rank: int, n: int):
    tree = {"w": torch.full((4,), float(rank))}
    pipeline = pc.chain(pc.ring_reduce(), pc.scale(3.0))
    want = pc.simulate(pipeline, [{"w": torch.full((4,), float(r))} for r in range(n)]).trees[rank]

    group = new_group()

    def runs_check(**options: Any) -> bool:
        with pc.traffic() as sent:
            equal(pipeline(tree, group=group, **options), want, f"{options}")
        return sent.agreement_bytes > 0

    assert [runs_check(check="first") for _ in range(3)] == [True, False, False], 'check="first"'
    assert [runs_check(check="off") for _ in range(2)] == [False, False], 'check="off"'
    assert [runs_check() for _ in range(2)] == [True, True], "by default"


@on_ranks(2, 3)
def test_mismatches_raise_on_all_ranks_and_the_group_stays_usable(rank: int, n: int):
    group, last = new_group(), n - 1
    is_outlier = rank == last
    rank_names = ("rank 0", f"rank {last}")

    def tree(w: Tensor, **more: Tensor) -> dict[str, Any]:
        return {"a": torch.ones(2), "b": {"w": w}, **more}

    for pipeline in (RING, SYNC, pc.auto_reduce(), pc.all_gather_avg(), pc.gather_avg(), pc.broadcast()):
        for one, other, shown in (
            (torch.ones(100), torch.ones(200), ("(100,)", "(200,)")),
            (torch.ones(5), torch.ones(3), ("(5,)", "(3,)")),
            (torch.ones(2, 3), torch.ones(3, 2), ("(2, 3)", "(3, 2)")),
            (torch.ones(3), torch.ones(3).double(), ("float32", "float64")),
        ):
            with pytest.raises(pc.TreeMismatchError, match=all_of("'b.w'", *rank_names, *shown)):
                pipeline(tree(other if is_outlier else one), group=group)
        assert_group_averages(n, group)
    for _ in range(2):  # a failed check does not count as the first check
        with pytest.raises(pc.TreeMismatchError, match=all_of("'a'", *rank_names, "(100,)", "(200,)")):
            pc.ring_reduce()({"a": torch.ones(200 if is_outlier else 100)}, check="first", group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("'extra'", *rank_names, "no such leaf", "(7,)")):
        RING(tree(torch.ones(1), **({"extra": torch.ones(7)} if is_outlier else {})), group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("different pipelines", *rank_names, repr(RING), repr(SYNC))):
        (SYNC if is_outlier else RING)(tree(torch.ones(1)), group=group)
    with pytest.raises(
        pc.TreeMismatchError, match=all_of("different pipelines", *rank_names, "ring_reduce()", 'ring_reduce(op="sum")')
    ):
        pc.ring_reduce(op="sum" if is_outlier else "mean")(tree(torch.ones(1)), group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("missing", *rank_names, "zeros", "error")):
        RING(tree(torch.ones(1)), missing="zeros" if is_outlier else "error", group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("weight", *rank_names)):
        RING(tree(torch.ones(1)), weight=1.0 if is_outlier else None, group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("check", *rank_names, "first", "every_step")):
        RING(tree(torch.ones(1)), check="first" if is_outlier else "every_step", group=group)
    assert RING(tree(torch.ones(1)), donate=is_outlier, group=group)["a"].tolist() == [1.0, 1.0], "donate may differ"
    swapped = {"b": torch.ones(1), "a": torch.ones(2)} if is_outlier else {"a": torch.ones(2), "b": torch.ones(1)}
    assert RING(swapped, group=group)["a"].tolist() == [1.0, 1.0], "keys in another order"
    pending = RING.start(tree(torch.ones(5 if is_outlier else 3)), group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("'b.w'", *rank_names, "(5,)", "(3,)")):
        pending.wait()
    assert_group_averages(n, group)


@on_ranks(2, 3, 4)
def test_auto_reduce_on_small_tensors_matches_the_simulator_and_detects_mismatches(rank: int, n: int):
    group, last, auto = new_group(), n - 1, pc.auto_reduce()

    def tree(numel: int, by: int = rank) -> dict[str, Tensor]:
        return {"a": torch.full((numel,), 10.0**by), "b": torch.full((2,), 1.0 + by)}

    for numel in (1, 1000, 2**16 - 2, 2**16 + 1):
        with pc.traffic() as sent:
            got = auto(tree(numel), group=group)
        want = pc.simulate(auto, [tree(numel, by) for by in range(n)])
        equal(got, want.trees[rank], f"{numel} numbers")
        counts = (want.bytes[rank], want.messages[rank], want.rounds[rank], want.agreement_bytes[rank])
        assert (sent.bytes, sent.messages, sent.rounds, sent.agreement_bytes) == counts, f"{sent}, not {counts}"
    for odd in range(n):  # on one rank only
        equal(
            auto(tree(3), donate=rank == odd, group=group),
            pc.simulate(auto, [tree(3, r) for r in range(n)]).trees[0],
            "",
        )
    some = tree(3) if rank != last else {**tree(3), "b": None}
    equal(auto(some, missing="zeros", group=group)["b"], torch.full((2,), sum(range(1, n)) / n), "filled in")
    for size in (4, 2**20):
        with pytest.raises(pc.TreeMismatchError, match=all_of("'a'", "rank 0", f"rank {last}", "(3,)", f"({size},)")):
            auto(tree(size if rank == last else 3), group=group)
        assert_group_averages(n, group)


@on_ranks(2, 3, 4)
def test_a_mismatch_in_a_later_step_raises_in_that_step(rank: int, n: int):
    # In torch, such a mismatch corrupted the next collective: pytorch#174844.
    group = new_group()
    pipeline = pc.chain(pc.error_feedback(), pc.compress("bf16"), pc.ring_reduce())
    state = pipeline.init({"w": torch.ones(3)})
    for _ in range(3):
        tree, state = pipeline.update({"w": torch.ones(3)}, state, group=group)
    # Rank 0 detects that the leaf does not match its state, and the error propagates to all ranks.
    with pytest.raises(pc.PeerLostError if rank else pc.PipelineError, match=all_of("'w'", "(3,)", "(4,)")):
        pipeline.update({"w": torch.ones(4 if rank == 0 else 3)}, state, group=group)
    tree, state = pipeline.update({"w": torch.ones(3)}, state, group=group)
    assert state["step"] == 4, f"step {state['step']}"
    assert bool(tree["w"].isfinite().all()), f"{tree}"
    with pytest.raises(pc.TreeMismatchError, match=all_of("different steps", "rank 0 has 4", "rank 1 has 5")):
        pipeline.update({"w": torch.ones(3)}, {**state, "step": 4 if rank != 1 else 5}, group=group)
    assert_group_averages(n, group)


@on_ranks(2, 3, 4)
def test_averaging_a_bool_tensor_raises_before_any_payload_is_sent(rank: int, n: int):
    group, complaints = new_group(), list[str]()
    for pipeline in (RING, SYNC, pc.all_reduce(), pc.gather_avg()):  # broadcast takes no mean
        with collect_assertion_errors(complaints):
            with pc.traffic() as sent, pytest.raises(pc.PipelineError, match=all_of("'flags'", "torch.bool")):
                pipeline({"flags": torch.ones(2).bool(), "w": torch.ones(20)}, group=group)
            assert sent.bytes == 0, f"{pipeline!r} sent {sent.bytes} bytes"
    assert not complaints, "\n".join(complaints)
    assert_group_averages(n, group)


@on_ranks(2, 3, 4)
def test_shape_mismatches_in_native_all_reduce_raise_on_all_ranks(rank: int, n: int):
    # gloo's own all_reduce aborts the process where sizes differ.
    group = new_group()
    for pipeline in (pc.all_reduce(), pc.chain(pc.bucketize(), pc.compress("bf16"), pc.all_reduce())):
        for one, other in ((100, 200), (5, 3)):
            with pytest.raises(
                pc.TreeMismatchError, match=all_of("'w'", "rank 0", f"rank {n - 1}", f"({one},)", f"({other},)")
            ):
                pipeline({"w": torch.ones(other if rank == n - 1 else one)}, group=group)
            assert_group_averages(n, group)
