"""What ranks bring to a call must agree; where it does not, all of them say the same."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

import ptcollect as pc
from tests.support.checks import RING, SYNC, all_of, complaining, equal, new_group, trace_work
from tests.support.ranks import on_ranks


@on_ranks(2, 3, 4)
def test_agreement_happens_as_often_as_asked(rank: int, n: int):
    tree = {"w": torch.full((4,), float(rank))}
    pipeline = pc.chain(pc.ring_reduce(), pc.scale(3.0))
    want = pc.simulate(pipeline, [{"w": torch.full((4,), float(r))} for r in range(n)]).trees[rank]

    group = new_group()

    def agreed(**options: Any) -> bool:
        with pc.traffic() as sent:
            equal(pipeline(tree, group=group, **options), want, f"{options}")
        return sent.agreement_bytes > 0

    assert [agreed(check="first") for _ in range(3)] == [True, False, False], 'check="first"'
    assert [agreed(check="off") for _ in range(2)] == [False, False], 'check="off"'
    assert [agreed() for _ in range(2)] == [True, True], "by default"


@on_ranks(2, 3)
def test_mismatches_are_told_to_all_ranks_and_harm_nothing(rank: int, n: int):
    group, last = new_group(), n - 1
    odd = rank == last
    told = ("rank 0", f"rank {last}")

    def tree(w: Tensor, **more: Tensor) -> dict[str, Any]:
        return {"a": torch.ones(2), "b": {"w": w}, **more}

    for pipeline in (RING, SYNC, pc.auto_reduce(), pc.all_gather_avg(), pc.gather_avg(), pc.broadcast()):
        for one, other, shown in (
            (torch.ones(100), torch.ones(200), ("(100,)", "(200,)")),
            (torch.ones(5), torch.ones(3), ("(5,)", "(3,)")),
            (torch.ones(2, 3), torch.ones(3, 2), ("(2, 3)", "(3, 2)")),
            (torch.ones(3), torch.ones(3).double(), ("float32", "float64")),
        ):
            with pytest.raises(pc.TreeMismatchError, match=all_of("'b.w'", *told, *shown)):
                pipeline(tree(other if odd else one), group=group)
        trace_work(n, group)
    for _ in range(2):  # what did not fit has not been checked
        with pytest.raises(pc.TreeMismatchError, match=all_of("'a'", *told, "(100,)", "(200,)")):
            pc.ring_reduce()({"a": torch.ones(200 if odd else 100)}, check="first", group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("'extra'", *told, "no such leaf", "(7,)")):
        RING(tree(torch.ones(1), **({"extra": torch.ones(7)} if odd else {})), group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("different pipelines", *told, repr(RING), repr(SYNC))):
        (SYNC if odd else RING)(tree(torch.ones(1)), group=group)
    with pytest.raises(
        pc.TreeMismatchError, match=all_of("different pipelines", *told, "ring_reduce()", 'ring_reduce(op="sum")')
    ):
        pc.ring_reduce(op="sum" if odd else "mean")(tree(torch.ones(1)), group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("missing", *told, "zeros", "error")):
        RING(tree(torch.ones(1)), missing="zeros" if odd else "error", group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("weight", *told)):
        RING(tree(torch.ones(1)), weight=1.0 if odd else None, group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("check", *told, "first", "every_step")):
        RING(tree(torch.ones(1)), check="first" if odd else "every_step", group=group)
    assert RING(tree(torch.ones(1)), donate=odd, group=group)["a"].tolist() == [1.0, 1.0], "donate may differ"
    swapped = {"b": torch.ones(1), "a": torch.ones(2)} if odd else {"a": torch.ones(2), "b": torch.ones(1)}
    assert RING(swapped, group=group)["a"].tolist() == [1.0, 1.0], "keys in another order"
    pending = RING.start(tree(torch.ones(5 if odd else 3)), group=group)
    with pytest.raises(pc.TreeMismatchError, match=all_of("'b.w'", *told, "(5,)", "(3,)")):
        pending.wait()
    trace_work(n, group)


@on_ranks(2, 3, 4)
def test_small_messages_equal_the_simulators(rank: int, n: int):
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
        trace_work(n, group)


@on_ranks(2, 3, 4)
def test_a_mismatch_at_step_3_is_an_error_at_step_3(rank: int, n: int):
    # It corrupted the next collective: pytorch#174844.
    group = new_group()
    pipeline = pc.chain(pc.error_feedback(), pc.compress("bf16"), pc.ring_reduce())
    state = pipeline.init({"w": torch.ones(3)})
    for _ in range(3):
        tree, state = pipeline.update({"w": torch.ones(3)}, state, group=group)
    # Rank 0 sees by its state that the leaf is another one, and all hear of it.
    with pytest.raises(pc.PeerLostError if rank else pc.PipelineError, match=all_of("'w'", "(3,)", "(4,)")):
        pipeline.update({"w": torch.ones(4 if rank == 0 else 3)}, state, group=group)
    tree, state = pipeline.update({"w": torch.ones(3)}, state, group=group)
    assert state["step"] == 4, f"step {state['step']}"
    assert bool(tree["w"].isfinite().all()), f"{tree}"
    with pytest.raises(pc.TreeMismatchError, match=all_of("different steps", "rank 0 has 4", "rank 1 has 5")):
        pipeline.update({"w": torch.ones(3)}, {**state, "step": 4 if rank != 1 else 5}, group=group)
    trace_work(n, group)


@on_ranks(2, 3, 4)
def test_a_dtype_without_a_mean_is_an_error_before_traffic(rank: int, n: int):
    group, complaints = new_group(), list[str]()
    for pipeline in (RING, SYNC, pc.all_reduce(), pc.gather_avg()):  # broadcast takes no mean
        with complaining(complaints):
            with pc.traffic() as sent, pytest.raises(pc.PipelineError, match=all_of("'flags'", "torch.bool")):
                pipeline({"flags": torch.ones(2).bool(), "w": torch.ones(20)}, group=group)
            assert sent.bytes == 0, f"{pipeline!r} sent {sent.bytes} bytes"
    assert not complaints, "\n".join(complaints)
    trace_work(n, group)


@on_ranks(2, 3, 4)
def test_native_mismatches_are_told_to_all_ranks(rank: int, n: int):
    # gloo's own all_reduce aborts the process where sizes differ.
    group = new_group()
    for pipeline in (pc.all_reduce(), pc.chain(pc.bucketize(), pc.compress("bf16"), pc.all_reduce())):
        for one, other in ((100, 200), (5, 3)):
            with pytest.raises(
                pc.TreeMismatchError, match=all_of("'w'", "rank 0", f"rank {n - 1}", f"({one},)", f"({other},)")
            ):
                pipeline({"w": torch.ones(other if rank == n - 1 else one)}, group=group)
            trace_work(n, group)
