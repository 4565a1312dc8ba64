"""Tests saving pipeline state, loading it in new processes, resharding it to another world size, and printing it."""

from __future__ import annotations

import io
import re
import tempfile
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import ptcollect as pc
from ptcollect.engine.call.resume import resolve_rank_state as resumed_state
from ptcollect.foundation.state.checkpoint import own_part, pack_checkpoint
from ptcollect.foundation.state.slots import Slot
from tests.support.codec_table import CODECS, feedback, gradients, residuals, run, same_data
from tests.support.ranks import on_ranks
from tests.support.ranks import run as run_on_ranks

C = pc.codecs


def save_and_load(state: Any) -> Any:
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


TRAINED = pc.chain(
    pc.skip_nonfinite(),
    pc.error_feedback(),
    pc.low_rank(2),
    pc.bucketize(300),
    pc.compress(C.int8(stochastic=True)),
    pc.ring_reduce(),
)
SAVED_AT = 3

KEPT = (
    TRAINED,
    *(feedback(pc.compress(codec), pc.all_to_all_avg()) for codec in CODECS if codec.draws),
    pc.partition(
        {"m*": feedback(pc.low_rank(1), pc.ring_reduce()), "*": feedback(pc.compress("int4"), pc.ring_reduce())}
    ),
    pc.piecewise({0: pc.ring_reduce(), 2: feedback(pc.compress("sign"), pc.ring_reduce())}),
)


@pytest.mark.parametrize("sync", KEPT, ids=repr)
def test_a_saved_and_loaded_state_gives_the_same_next_step(sync):
    states, _ = run(sync, 2, 3)
    loaded = [save_and_load(state) for state in states]
    assert same_data(loaded, states)
    trees = [gradients(rank, 3) for rank in range(2)]
    one, other = pc.simulate(sync, trees, states), pc.simulate(sync, trees, loaded)
    assert same_data(one.trees, other.trees)
    assert same_data(one.states, other.states)


def test_state_contains_only_dicts_ints_and_tensors():
    def check(value: Any, where: str) -> None:
        if isinstance(value, dict):
            for key, each in value.items():
                assert type(key) is str, where
                check(each, f"{where}.{key}")
        else:
            assert type(value) in (int, torch.Tensor), f"{where}: {type(value)}"

    for sync in KEPT:
        check(run(sync, 2, 1)[0][0], repr(sync))


@dataclass(frozen=True, repr=False)
class Momentum(pc.Transform):
    """A custom stage with a momentum buffer that differs between ranks."""

    stateful = True
    merges: ClassVar = {"m": "sum"}

    def init(self, inner, params):
        return {"m": {path: torch.zeros_like(p) for path, p in params.items()}, "inner": inner.begin(params)}

    async def update(self, inner, tree, state, comm):
        m = {path: state["m"][path] / 2 + g for path, g in tree.items() if g.is_floating_point()}
        out, inner_state = await inner.apply({**tree, **m}, state["inner"], comm)
        return out, {"m": {**state["m"], **m}, "inner": inner_state}


# New processes ------------------------------------------------------------------------------------------------------


SAVED = {
    "trained": TRAINED,
    "choco": pc.chain(pc.error_feedback(), pc.compress("int4"), pc.gossip_avg("ring", step_size=0.5)),
    "push": pc.chain(pc.compress("int8"), pc.push_sum("ring")),
    "momentum": pc.chain(Momentum(), pc.ring_reduce()),
}


def train_and_save(rank: int, n: int, folder: Path) -> dict[str, Any]:
    """Train, save the states in every checkpoint layout, and return the results of one more step."""
    states = {name: sync.init(gradients(rank, 0)) for name, sync in SAVED.items()}
    for step in range(SAVED_AT):
        states = {name: SAVED[name].update(gradients(rank, step), state)[1] for name, state in states.items()}
    save(rank, folder / "saved0", states)
    return take_next_step(rank, states)


def resume_and_step(rank: int, n: int, folder: Path) -> dict[str, Any]:
    """Load the latest checkpoint from every layout, at any world size; take one step and save again."""
    last = max(folder.glob("saved*"))
    results = {way: take_next_step(rank, states) for way, states in load_states(rank, last).items()}
    save(
        rank,
        folder / f"saved{int(last.name[5:]) + 1}",
        {name: after for name, (_, after) in results["together"].items()},
    )
    return results


def save(rank: int, folder: Path, states: dict[str, Any]) -> None:
    """Save `states` in three layouts: one file per rank, a distributed checkpoint, and one consolidated file."""
    folder.mkdir(exist_ok=True)
    torch.save(states, folder / f"rank{rank}.pt")
    dcp.save(
        {name: pc.consolidate(SAVED[name], state) for name, state in states.items()},
        checkpoint_id=folder / "checkpoint",
    )
    whole = {name: pc.consolidate(SAVED[name], state) for name, state in states.items()}
    if rank == 0:
        torch.save(whole, folder / "whole.pt")
    dist.barrier()


def load_states(rank: int, folder: Path) -> dict[str, dict[str, Any]]:
    """Return the states saved in `folder`, by checkpoint layout and pipeline name."""
    # The template is an initial state, with fewer parameters than were saved.
    together = {name: pc.consolidate(sync, sync.init({"m": torch.zeros(1)})) for name, sync in SAVED.items()}
    dcp.load(together, checkpoint_id=folder / "checkpoint")
    ways = {"together": together, "one file": torch.load(folder / "whole.pt", weights_only=True)}
    files = sorted(folder.glob("rank*.pt"))
    as_many = len(files) == dist.get_world_size()
    return ways | ({"a file of each": torch.load(files[rank], weights_only=True)} if as_many else {})


def take_next_step(rank: int, states: dict[str, Any]) -> dict[str, Any]:
    """Run one step of each pipeline, and return its output and new state by pipeline name."""
    return {name: SAVED[name].update(gradients(rank, state["step"]), state) for name, state in states.items()}


@pytest.fixture(scope="module")
def restarts() -> dict[int, list[Any]]:
    """Train four steps on 3 ranks, then resume three times, on 3, 2 and 3 ranks, for one step each.

    Return each launch's results by rank, under the keys 4 to 7.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = {"folder": Path(name)}
        steps = {4: run_on_ranks(3, train_and_save, folder)}
        for step, n in ((5, 3), (6, 2), (7, 3)):
            steps[step] = run_on_ranks(n, resume_and_step, folder, new=step == 5)
        return steps


@pytest.mark.parametrize("way", ["a file of each", "together", "one file"])
def test_resuming_in_new_processes_matches_uninterrupted_training(restarts, way):
    for rank, (uninterrupted, restarted) in enumerate(zip(restarts[4], restarts[5], strict=True)):
        assert same_data(restarted[way], uninterrupted), f"rank {rank}"
    rank_residuals = [dict(residuals(result["trained"][1])) for result in restarts[4]]
    assert all(not same_data(rank_residuals[r], rank_residuals[s]) for r in range(3) for s in range(r)), (
        "a copy would do as well"
    )


@pytest.mark.parametrize("way", ["together", "one file"])
@pytest.mark.parametrize("step", [6, 7])
def test_the_mean_residual_is_preserved_at_a_smaller_or_larger_world_size(restarts, step, way):
    """Check that resuming at another world size preserves the mean of the ranks' error-feedback residuals.

    The mean is the quantity to preserve because the pipeline averages the gradients.
    """
    before, after = restarts[step - 1], restarts[step]
    before = [ranks.get("together", ranks) for ranks in before]
    after = [ranks[way] for ranks in after]

    def mean(values: Any) -> torch.Tensor:
        values = [value.double() for value in values]
        return sum(values) / len(values)

    inputs = [gradients(rank, step - 2) for rank in range(len(after))]
    largest_residual = 0.0
    for path, _ in residuals(after[0]["trained"][1]):
        old_residual = mean(dict(residuals(each["trained"][1]))[path] for each in before)
        new_residual = mean(dict(residuals(each["trained"][1]))[path] for each in after)
        output = mean(each["trained"][0][path] for each in after)
        largest_residual = max([largest_residual, *old_residual.abs().flatten().tolist()])
        torch.testing.assert_close(
            output + new_residual, mean(tree[path] for tree in inputs) + old_residual, rtol=0, atol=1e-5
        )
    assert largest_residual > 0.01, "nothing was owed, so this test sees nothing"
    for name in ("choco", "push"):  # these reset their state, and preserve the mean
        for path in ("double", "matrix"):
            mean_output = mean(each[name][0][path] for each in after)
            assert name == "push" or torch.allclose(mean_output, mean(tree[path] for tree in inputs), atol=1e-5)
    for path in ("double", "matrix"):
        old_momentum, new_momentum = (
            mean(result["momentum"][1]["Momentum"]["m"][path] for result in ranks) for ranks in (before, after)
        )
        torch.testing.assert_close(
            new_momentum, mean(tree[path] for tree in inputs) + old_momentum / 2, rtol=0, atol=1e-6
        )
    assert {result["trained"][1]["ranks"] for result in after} == {len(after)}


# reshard by hand ----------------------------------------------------------------------------------------------------


NUMBERED = pc.chain(pc.skip_nonfinite(), pc.error_feedback(), pc.low_rank(2), pc.ring_reduce())


def make_states(ranks: int) -> list[Any]:
    basis = torch.eye(2)
    return [
        {
            "step": 5,
            "skip_nonfinite": {"skipped": 3, "in_a_row": 0},
            "error_feedback": {"residual": {"w": torch.tensor([float(10**r), -1.0]), "s": torch.tensor(2.0 * r)}},
            "low_rank": {"basis": {"w": basis}, "p": {}, "q": {}},
        }
        for r in range(ranks)
    ]


@pytest.mark.parametrize("before", [1, 2, 3, 4, 5])
@pytest.mark.parametrize("after", [1, 2, 3, 4, 8])
def test_reshard_preserves_the_mean_residual(before, after):
    states = make_states(before)
    moved = pc.reshard(NUMBERED, states, after)
    assert len(moved) == after
    w = sum(state["error_feedback"]["residual"]["w"] for state in moved) / after
    assert w.tolist() == pytest.approx([sum(10**r for r in range(before)) / before, -1.0])
    assert sum(float(state["error_feedback"]["residual"]["s"]) for state in moved) / after == pytest.approx(before - 1)
    for state in moved:
        assert list(state) == ["step", "rank", "ranks", *list(states[0])[1:]]
        assert state["step"] == 5
        assert same_data(state["low_rank"], states[0]["low_rank"])
        assert state["skip_nonfinite"] == {"skipped": 3, "in_a_row": 0}
    pointers = [state["error_feedback"]["residual"]["w"].data_ptr() for state in (*states, *moved)]
    assert len(set(pointers)) == before + after  # nothing is shared


def test_reshard_to_the_same_world_size_changes_no_values():
    assert same_data(
        pc.reshard(NUMBERED, make_states(3), 3), [{**state, "rank": -1, "ranks": 3} for state in make_states(3)]
    )


def test_reshard_preserves_the_total_residual_of_a_sum_reducer():
    sums = pc.chain(pc.skip_nonfinite(), pc.error_feedback(), pc.low_rank(2), pc.ring_reduce(op="sum"))
    fewer = pc.reshard(sums, make_states(4), 2)
    assert sum(state["error_feedback"]["residual"]["w"] for state in fewer).tolist() == [1111.0, -4.0]


def test_survivors_of_a_lost_rank_must_reshard_their_states():
    """Check that pipeline states from four ranks are rejected on three ranks until they are passed to `reshard`.

    Each state records its world size, which lets `reshard` preserve the residual's contribution to the mean gradient.
    """
    sync = pc.chain(pc.error_feedback(), pc.compress("int4"), pc.all_to_all_avg())
    states = pc.simulate(sync, [gradients(rank, 0) for rank in range(4)]).states
    with pytest.raises(
        pc.PipelineError, match=r"to rank 0 of 4, but was passed to rank 0 of 3.*pc.reshard\(pipeline, states, 3\)"
    ):
        pc.simulate(sync, [gradients(rank, 1) for rank in range(3)], [states[0], states[1], states[3]])
    with pytest.raises(pc.PipelineError, match="belongs to rank 0 of 4, but was passed to rank 1 of 4"):
        pc.simulate(sync, [gradients(rank, 1) for rank in range(4)], [states[0]] * 4)
    alone = [pc.reshard(sync, [states[rank]], 3)[0] for rank in (0, 1, 3)]  # each rank has only its own state
    for rank, state in zip((0, 1, 3), alone, strict=True):
        for path, residual in residuals(state):
            torch.testing.assert_close(residual / 3, dict(residuals(states[rank]))[path] / 4)
    pc.simulate(sync, [gradients(rank, 1) for rank in range(3)], alone)


def test_added_ranks_get_diloco_global_parameters_from_a_consolidated_checkpoint():
    sync = pc.chain(pc.diloco(2), pc.gossip_avg("ring"))
    start = {"w": torch.zeros(3)}
    states = [sync.init(start)] * 2
    for step in range(3):
        run = pc.simulate(sync, [{"w": torch.full((3,), float(step + rank))} for rank in range(2)], states)
        states = run.states
    saved = pack_checkpoint(states[0], sync.by_state_key, Slot(0, 2), {1: own_part(states[1], sync.by_state_key)})
    run = pc.simulate(sync, [start] * 5, [save_and_load(saved)] * 5)
    assert all(bool(tree["w"].isfinite().all()) for tree in run.trees)
    for rank in range(5):
        again = resumed_state(sync, saved, rank, 5)["diloco"]["own_anchor"]["w"]
        assert torch.equal(again, states[rank % 2]["diloco"]["own_anchor"]["w"])


def test_unfreezing_a_layer_after_a_restart_matches_an_uninterrupted_run():
    sync = pc.chain(pc.diloco(2), pc.error_feedback(), pc.compress("int4"), pc.ring_reduce())
    head, both = {"head": torch.zeros(3)}, {"head": torch.zeros(3), "trunk": torch.ones(2)}
    states = [sync.init(head)] * 2
    for _ in range(3):
        states = pc.simulate(sync, [{"head": torch.tensor([0.1, 0.5, r])} for r in (1.0, 2.0)], states).states
    saved = pack_checkpoint(states[0], sync.by_state_key, Slot(0, 2), {1: own_part(states[1], sync.by_state_key)})
    moved = [{path: leaf + r for path, leaf in both.items()} for r in (0.3, 0.7)]
    run = pc.simulate(sync, moved, [sync.init(both, save_and_load(saved))] * 2)
    uncut = pc.simulate(sync, moved, [sync.init(both, state) for state in states])
    assert same_data([run.trees, run.states], [uncut.trees, uncut.states])


def test_reshard_does_not_sum_parameters_in_flight_between_gossip_ranks():
    sync = pc.chain(pc.streaming_diloco(2, fragments=2, delay=1), pc.gossip_avg("ring"))
    tree = {"w": torch.full((3,), 10.0)}  # the weights of all ranks, which must not change
    states = [sync.init(tree)] * 2
    for _ in range(2):
        states = pc.simulate(sync, [tree] * 2, states).states
    run = pc.simulate(sync, [tree] * 5, pc.reshard(sync, states, 5))
    assert [each["w"].tolist() for each in run.trees] == [[10.0] * 3] * 5


def test_reshard_and_consolidate_reject_invalid_arguments():
    for ranks in (0, -1, 1.5, True):
        with pytest.raises(ValueError, match=re.escape(f"reshard(ranks): expected an integer >= 1, got {ranks}")):
            pc.reshard(NUMBERED, make_states(2), ranks)
    with pytest.raises(ValueError, match="expected the states of all ranks, got none"):
        pc.reshard(NUMBERED, [], 2)
    with pytest.raises(pc.PipelineError, match=r"state does not belong to chain.*skip_nonfinite"):
        pc.reshard(NUMBERED, [*make_states(2), {"step": 5}], 1)
    for function in (pc.reshard, pc.consolidate):
        with pytest.raises(TypeError, match="the pipeline comes first; got list"):
            function(make_states(2), NUMBERED, 1)


def test_reshard_rejects_states_of_different_steps():
    states = make_states(2)
    states[1]["step"] = 6
    with pytest.raises(ValueError, match=r"reshard: expected states from the same step"):
        pc.reshard(NUMBERED, states, 1)


# state_summary ------------------------------------------------------------------------------------------------------


def test_a_summary_shows_step_and_norms_largest_first():
    state = {
        "step": 12,
        "skip_nonfinite": {"skipped": 3, "in_a_row": 0},
        "error_feedback": {
            "residual": {
                "small": torch.tensor([0.3, -0.4]),
                "large": torch.tensor([[3.0], [-4.0]]),
                "empty": torch.zeros(0, 3),
                "scalar": torch.tensor(-2.0, dtype=torch.float64),
            }
        },
    }
    text = pc.state_summary(state)
    lines = text.splitlines()
    assert re.search(r"(?m)^step\s+12$", text)
    assert re.search(r"(?m)^skip_nonfinite.skipped\s+3$", text)
    assert [line.split()[0] for line in lines[-4:]] == ["large", "scalar", "small", "empty"]
    assert re.search(r"large\s+norm 5\s+largest 4", text)
    assert re.search(r"scalar\s+norm 2\s+largest 2", text)
    assert re.search(r"small\s+norm 0.5\s+largest 0.4", text)
    assert re.search(r"empty\s+norm 0\s+largest 0", text)
    # sqrt(25 + 4 + 0.25); 2 x 4 + 2 x 4 + 8 bytes
    assert re.search(r"error_feedback.residual\s+norm 5.41 in 4 tensors, 24 bytes", text)


@pytest.mark.parametrize("sync", KEPT, ids=repr)
def test_every_state_has_a_summary(sync):
    states, _ = run(sync, 2, 1)
    text = pc.state_summary(states[0])
    for path, _ in residuals(states[0]):
        assert re.search(rf"(?m)^  {re.escape(path)}\s+norm", text)
    assert pc.state_summary({}) == ""


def test_consolidate_raises_if_the_state_is_none():
    with pytest.raises(pc.PipelineError, match="given no state"):
        pc.consolidate(pc.chain(pc.error_feedback(), pc.compress("int8"), pc.ring_reduce()), None)  # type: ignore[arg-type]


@on_ranks(2)
def test_consolidate_on_all_ranks_cancels_its_stall_warning_timer(rank: int, n: int):
    pipeline = feedback(pc.compress("int8"), pc.ring_reduce())
    _, state = pipeline.update(gradients(rank, 0), pipeline.init(gradients(rank, 0)))
    pc.consolidate(pipeline, state)
    for timer in [thread for thread in threading.enumerate() if isinstance(thread, threading.Timer)]:
        timer.join(5)
        assert not timer.is_alive(), "it would warn in half a minute"


@on_ranks(2)
def test_consolidate_on_only_one_rank_raises(rank: int, n: int):
    pipeline = feedback(pc.compress("int8"), pc.ring_reduce())
    _, state = pipeline.update(gradients(rank, 0), pipeline.init(gradients(rank, 0)))
    with pytest.raises(pc.TreeMismatchError, match=r"rank 0 has .*gather=False\)\), rank 1 has chain\(error_feedback"):
        pc.consolidate(pipeline, state) if rank == 0 else pipeline.update(gradients(rank, 1), state)
