"""Test that error feedback loses no part of the gradients (law 6 in docs/design.md).

Over all steps on n ranks, n * (sum of the results) + (sum of the final residuals) must equal the sum of the inputs.
"""

from __future__ import annotations

from itertools import cycle

import pytest
import torch
from torch import Tensor

import ptcollect as pc
from tests.support.codec_table import (
    CODECS,
    REDUCERS,
    Books,
    gradients,
    residuals,
    run,
    same_data,
)

C = pc.codecs

FLIPPED = pc.linear(lambda x: x.flip(tuple(range(x.dim()))), lambda y: y.flip(tuple(range(y.dim()))))
PACKINGS = {
    "plain": (lambda codec: (pc.compress(codec),), 0),
    "buckets": (lambda codec: (pc.bucketize(200), pc.compress(codec)), 0),
    "low_rank": (lambda codec: (pc.low_rank(2), pc.compress(codec)), 2),
    "tiles": (lambda codec: (pc.tiles(4, basis="dct"), pc.compress(codec)), 1),
    "flipped": (lambda codec: (FLIPPED, pc.bucketize(200), pc.compress(codec)), 0),
    "low_rank in buckets": (lambda codec: (pc.low_rank(2), pc.bucketize(), pc.compress(codec)), 2),
}


def with_feedback(packing: str, codec: pc.Codec, reducer: pc.Pipeline) -> tuple[pc.Pipeline, int]:
    """Build an error-feedback pipeline from `codec`, `reducer` and the stages in ``PACKINGS[packing]``.

    Return the pipeline and the rank of its low-rank approximation, which the tests need to compute their tolerance.
    """
    stages, rank = PACKINGS[packing]
    return pc.chain(pc.error_feedback(), *stages(codec), reducer), rank


every_codec = pytest.mark.parametrize("codec", CODECS, ids=repr)
every_reducer = pytest.mark.parametrize("reducer", REDUCERS, ids=repr)


@every_codec
def test_error_feedback_conserves_gradients_at_any_world_size(codec):
    turn = CODECS.index(codec)
    reducer = REDUCERS[turn % len(REDUCERS)]
    n, packing = (2, 3, 4, 5, 3)[turn % 5], list(PACKINGS)[(turn + 2) % len(PACKINGS)]
    pipeline, rank = with_feedback(packing, codec, reducer)
    for size, steps in ((1, 2), (n, 2)):
        states, books = run(pipeline, size, steps, Books(size, rank))
        books.check(states, gradients(0, 0))


@pytest.mark.parametrize(("n", "reducer"), [(1, REDUCERS[0]), *zip(cycle((5, 3, 2, 3)), REDUCERS)], ids=repr)
def test_low_rank_without_a_codec_conserves_gradients(n, reducer):
    pipeline = pc.chain(pc.error_feedback(), pc.low_rank(2), reducer)
    states, books = run(pipeline, n, 4, Books(n, 2))
    books.check(states, gradients(0, 0))


MEMORIES = {
    "SparseLoCo": (0.95, 1.0, 0.0),
    "LoCo": (1.0, 0.05, 0.0),
    "Dion": (1.0, 1.0, 0.95),
    "none": (0.0, 1.0, 0.0),
    "all": (0.9, 0.5, 0.25),
}


@pytest.mark.parametrize("codec", CODECS[::2], ids=repr)
def test_error_feedback_with_decay_options_conserves_the_decayed_gradient_sum(codec):
    turn = CODECS.index(codec)
    decay, mix, keep = memory = list(MEMORIES.values())[turn % len(MEMORIES)]
    stages, rank = list(PACKINGS.values())[turn // 2 % len(PACKINGS)]
    reducer = REDUCERS[turn // 4 % len(REDUCERS)]
    pipeline = pc.chain(pc.error_feedback(decay, mix=mix, keep=keep), *stages(codec), reducer)
    states, books = run(pipeline, 2, 4, Books(2, rank, memory))
    books.check(states, gradients(0, 0))


def test_conservation_tolerance_is_tight_enough_to_detect_a_lost_residual():
    # The bound is of no use unless it is far below what one step of one rank drops.
    for codec in CODECS[:5]:  # the most accurate codecs
        pipeline, rank = with_feedback("plain", codec, pc.ring_reduce())
        states, books = run(pipeline, 3, 2, Books(3, rank))
        gaps = books.gap(states[:2])
        assert max(float(gap.abs().max() / books.bound(gap)) for gap in gaps.values() if gap.numel()) > 40, codec


# Exact cases: integer values, codecs that do not rescale them, and world sizes that are powers of two -----------------


def draw_integers(rank: int, step: int) -> dict[str, Tensor]:
    """Return integer-valued gradients that bf16 and fp16 must round, but whose sums are exact in float32."""
    generator = torch.Generator().manual_seed(1000 * rank + step)
    return {
        "w": torch.randint(-6000, 6000, (23,), generator=generator).float(),
        "s": torch.randint(-6000, 6000, (), generator=generator).float(),
    }


EXACT = (C.topk(0.2), C.randk(0.2), C.bf16(), C.fp16())


@every_reducer
@pytest.mark.parametrize("codec", EXACT, ids=repr)
def test_integer_valued_gradients_are_conserved_exactly(codec, reducer):
    n, packing = ((2, "plain"), (4, "buckets"), (8, "plain"))[(EXACT.index(codec) + REDUCERS.index(reducer)) % 3]
    pipeline, _ = with_feedback(packing, codec, reducer)
    states, books = run(pipeline, n, 3, make=draw_integers)
    for path, gap in books.gap(states).items():
        assert not gap.any(), f"{path}: {gap}"
    assert any(leaf.any() for state in states for _, leaf in residuals(state))


@pytest.mark.parametrize(("n", "reducer"), [(1, REDUCERS[0]), *zip(cycle((8, 3, 2, 3)), REDUCERS)], ids=repr)
def test_excess_over_the_fp16_range_enters_the_residual(n, reducer):
    # At most 65504 is sent in one step, and the remainder of these integers follows in later steps.
    def large(rank: int, step: int) -> dict[str, Tensor]:
        return {path: 50 * leaf if step < 2 else 0 * leaf for path, leaf in draw_integers(rank, step).items()}

    pipeline = pc.chain(pc.error_feedback(), pc.compress("fp16"), reducer)
    states, books = run(pipeline, n, 2, make=large)
    books.check(states, large(0, 0))
    assert n == 1 or max(float(leaf.abs().max()) for state in states for _, leaf in residuals(state)) > 65504
    states, books = run(pipeline, n, 12, books, states, first=2, make=large)
    books.check(states, large(0, 0))
    assert max(float(leaf.abs().max()) for state in states for _, leaf in residuals(state)) < 100


@pytest.mark.parametrize("codec", [codec for codec in CODECS if codec != C.fp16()], ids=repr)
def test_law_13_residuals_stay_unscaled_while_the_loss_scale_changes(codec):
    packing, reducer = (("buckets", pc.ring_reduce()), ("low_rank", pc.all_to_all_avg()))[CODECS.index(codec) % 2]
    pipeline = pc.chain(pc.clip_by_global_norm(1.0), with_feedback(packing, codec, reducer)[0])
    true = scaled = None
    for step, scale in enumerate((2.0**16, 2.0**24)):
        trees = [gradients(rank, step) for rank in range(2)]
        larger = [{p: leaf * scale if leaf.is_floating_point() else leaf for p, leaf in t.items()} for t in trees]
        plain = pc.simulate(pipeline, trees, true)
        run = pc.simulate(pipeline, larger, scaled, loss_scale=scale)
        true, scaled = plain.states, run.states
        for path, leaf in run.trees[0].items():
            factor = scale if trees[0][path].is_floating_point() else 1
            assert torch.equal(leaf, plain.trees[0][path] * factor), f"step {step}, {path}"
        assert same_data(scaled, true), f"step {step}"


# On a mesh ----------------------------------------------------------------------------------------------------------

MESHES = ((2, 2), (2, 3), (3, 2), (1, 3), (3, 1))
ON_NODES = (pc.ring_reduce(axis="node"), pc.all_to_all_avg(axis="node"), pc.all_gather_avg(axis="node"))
LEVELS = {
    "between nodes": (lambda codec: (pc.shard("local"), pc.compress(codec)), 0),
    "between nodes, in buckets": (lambda codec: (pc.bucketize(200), pc.shard("local"), pc.compress(codec)), 0),
    "both levels": (lambda codec: (pc.compress(codec), pc.bucketize(200), pc.shard("local")), 0),
    "a codec each": (lambda codec: (pc.compress("bf16"), pc.shard("local"), pc.compress(codec)), 0),
    "low rank": (lambda codec: (pc.low_rank(2), pc.bucketize(), pc.shard("local"), pc.compress(codec)), 2),
}


@every_codec
def test_sharded_reduction_on_a_mesh_conserves_gradients(codec):
    turn = CODECS.index(codec)
    stages, rank = list(LEVELS.values())[turn % len(LEVELS)]
    reducer = ON_NODES[turn % len(ON_NODES)]
    nodes, ranks = MESHES[turn // 2 % 5]
    pipeline = pc.chain(pc.error_feedback(), *stages(codec), reducer)
    n, axes = nodes * ranks, {"node": nodes, "local": ranks}
    states, books = run(pipeline, n, 2, Books(n, rank), axes=axes)
    books.check(states, gradients(0, 0))
    if nodes > 1:
        assert any(leaf.any() for state in states for _, leaf in residuals(state)), "nothing was lost"


def test_three_level_hierarchical_reduction_conserves_gradients():
    inside = (
        pc.shard("local"),
        pc.compress("bf16"),
        pc.shard("node"),
        pc.compress("int8"),
        pc.ring_reduce(axis="rack"),
    )
    pipeline = pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress("fp16"), *inside)
    states, books = run(pipeline, 8, 5, axes={"rack": 2, "node": 2, "local": 2})
    books.check(states, gradients(0, 0))


@pytest.mark.parametrize("level", ["between nodes", "both levels"])
@pytest.mark.parametrize(
    ("codec", "reducer"), list(zip([C.topk(0.2), C.bf16(), C.fp16()], ON_NODES, strict=True)), ids=repr
)
def test_integer_valued_gradients_are_conserved_exactly_on_a_mesh(level, codec, reducer):
    stages, _ = LEVELS[level]
    for nodes, ranks in ((2, 2), (2, 4)) if level == "both levels" else ((4, 2),):
        pipeline = pc.chain(pc.error_feedback(), *stages(codec), reducer)
        states, books = run(pipeline, nodes * ranks, 4, make=draw_integers, axes={"node": nodes, "local": ranks})
        for path, gap in books.gap(states).items():
            assert not gap.any(), f"{path}: {gap}"


@pytest.mark.parametrize("level", ["between nodes", "both levels"])
def test_sum_reduction_on_a_mesh_conserves_gradients(level):
    stages, _ = LEVELS[level]
    pipeline = pc.chain(pc.error_feedback(), *stages(C.int4()), pc.ring_reduce(op="sum", axis="node"))
    n, axes = 6, {"node": 3, "local": 2}
    states, books = [pipeline.init(gradients(r, 0)) for r in range(n)], Books(n)
    for step in range(5):
        trees = [gradients(r, step) for r in range(n)]
        ran = pc.simulate(pipeline, trees, states, axes=axes)
        books.step(trees, states, [{path: leaf.double() / n for path, leaf in ran.trees[0].items() if path != "steps"}])
        states = ran.states
    books.check(states, gradients(0, 0))


@pytest.mark.parametrize(
    ("stages", "groups"),
    [
        ((pc.compress(C.int8()), pc.ring_reduce(op="sum", axis="node")), [(0, 2), (1, 3), (4, 6), (5, 7)]),
        (
            (pc.shard("local"), pc.compress(C.int8()), pc.ring_reduce(op="sum", axis="node")),
            [(0, 1, 2, 3), (4, 5, 6, 7)],
        ),
    ],
    ids=["one dim", "two dims"],
)
def test_sum_over_some_mesh_dims_conserves_gradients_in_each_group(stages, groups):
    # The rounding error of a bf16 result enters the residuals once per group, not once for the whole mesh.
    pipeline = pc.chain(pc.error_feedback(), *stages)
    trees = [gradients(rank, 0) for rank in range(8)]
    states = [pipeline.init(tree) for tree in trees]
    ran = pc.simulate(pipeline, trees, states, axes={"pod": 2, "node": 2, "local": 2})
    for group in groups:
        n, first, books = len(group), group[0], Books(len(group))
        mean = {path: leaf.double() / n for path, leaf in ran.trees[first].items() if path != "steps"}
        books.step([trees[rank] for rank in group], [states[rank] for rank in group], [mean])
        books.check([ran.states[rank] for rank in group], gradients(0, 0))


# Sums instead of means ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("packing", ["plain", "low_rank"])
@pytest.mark.parametrize("n", [2, 3])
def test_sum_reduction_conserves_gradients(n, packing):
    # For a sum, the result itself is conserved, not n times the result. This includes bf16 leaves.
    stages, rank = PACKINGS[packing]
    pipeline = pc.chain(pc.error_feedback(), *stages(C.int4()), pc.ring_reduce(op="sum"))
    states, books = [pipeline.init(gradients(r, 0)) for r in range(n)], Books(n, rank)
    for step in range(6):
        trees = [gradients(r, step) for r in range(n)]
        ran = pc.simulate(pipeline, trees, states)
        books.step(trees, states, [{path: leaf.double() / n for path, leaf in ran.trees[0].items() if path != "steps"}])
        states = ran.states
    books.check(states, gradients(0, 0))


# Error feedback around several reducers, or around a reducer that does not average -----------------------------------


@pytest.mark.parametrize(
    "inner",
    [
        lambda: pc.chain(pc.compress("int8"), pc.ring_reduce(), pc.compress("int8"), pc.ring_reduce()),
        lambda: pc.chain(pc.compress("int8"), pc.gather_avg(), pc.compress("int8"), pc.broadcast()),
        lambda: pc.compress("int8")(pc.chain(pc.gather_avg(), pc.broadcast())),
        lambda: pc.chain(pc.compress("int8"), pc.broadcast()),
        lambda: pc.chain(pc.compress("int8"), pc.gather_avg()),
    ],
)
def test_error_feedback_around_unusual_reducers_raises_or_conserves_gradients(inner):
    try:
        pipeline = pc.error_feedback()(inner())
    except pc.PipelineError as error:
        assert "error_feedback" in str(error)  # noqa: PT017  (refusing is one right answer, balancing the other)
        return
    states, books = [pipeline.init(gradients(r, 0)) for r in range(3)], Books(3)
    for step in range(4):
        trees = [gradients(r, step) for r in range(3)]
        ran = pc.simulate(pipeline, trees, states)
        books.step(trees, states, ran.trees)
        states = ran.states
    books.check(states, gradients(0, 0))


# partition, piecewise and skip_nonfinite ----------------------------------------------------------------------------


def feedback(*stages: pc.Transform | pc.Pipeline) -> pc.Pipeline:
    return pc.chain(pc.error_feedback(), *stages)


RULES = {
    "m*": feedback(pc.low_rank(2), pc.compress("int8"), pc.ring_reduce()),
    "s*": feedback(pc.bucketize(), pc.compress("sign"), pc.all_to_all_avg()),
    "*": feedback(pc.compress(C.topk(0.2)), pc.all_gather_avg()),
}
PIECES = {
    0: feedback(pc.compress("sign"), pc.ring_reduce()),
    2: feedback(pc.bucketize(200), pc.compress(C.topk(0.1)), pc.all_to_all_avg()),
    5: feedback(pc.low_rank(2), pc.compress("int4"), pc.ring_reduce()),
    7: feedback(pc.compress("bf16"), pc.all_gather_avg()),
}


@pytest.mark.parametrize("n", [2, 3])
def test_partition_conserves_gradients(n):
    states, books = run(pc.partition(RULES), n, 6, Books(n, 2))
    books.check(states, gradients(0, 0))
    around = {
        "m*": pc.chain(pc.low_rank(2), pc.ring_reduce()),
        "*": pc.chain(pc.compress("int4"), pc.all_to_all_avg()),
    }
    states, books = run(pc.error_feedback()(pc.partition(around)), n, 6, Books(n, 2))
    books.check(states, gradients(0, 0))


@pytest.mark.parametrize("n", [2, 3])
def test_piecewise_conserves_gradients_when_it_switches_pipelines(n):
    pipeline = pc.piecewise(PIECES)
    states, books = None, Books(n, 2)
    for step in range(10):
        states, books = run(pipeline, n, 1, books, states, first=step)
        books.check(states, gradients(0, 0))
        # The residuals of earlier pieces were transferred, so only the active piece has nonzero residuals.
        now = max(i for i, first in enumerate(PIECES) if first <= step)
        for state in states:
            for i in range(len(PIECES)):
                held = state["error_feedback" + (f"_{i}" if i else "")]["residual"]
                assert i == now or not any(leaf.any() for leaf in held.values()), (step, i)


def test_error_feedback_around_piecewise_conserves_gradients():
    pieces = {0: pc.ring_reduce(), 2: pc.chain(pc.compress("sign"), pc.ring_reduce()), 5: pc.all_to_all_avg()}
    states, books = run(pc.error_feedback()(pc.piecewise(pieces)), 3, 7)
    books.check(states, gradients(0, 0))
    assert not any(leaf.any() for state in states for path, leaf in residuals(state) if path != "half")


def test_piecewise_transfers_residuals_between_stages_by_parameter_path():
    # From several error feedbacks to one, and back: each path has one residual at a time, in the piece that runs.
    one = feedback(pc.compress("int4"), pc.ring_reduce())
    many = pc.partition({"m*": one, "*": one})
    for pieces in ({0: many, 1: one}, {0: one, 1: many}):
        states, books = run(pc.piecewise(pieces), 2, 2)
        books.check(states, gradients(0, 0))
        for state in states:
            nonzero_paths = [path for path, leaf in residuals(state) if leaf.any()]
            assert len(nonzero_paths) == len(set(nonzero_paths)), f"{pieces}: {sorted(nonzero_paths)}"


def draw_wide_gradients(rank: int, step: int) -> dict[str, Tensor]:
    """Return the sample gradients of one rank and step, with only the float32 and float64 tensors.

    The bf16 and integer tensors are omitted because an uncompressed `piecewise` phase does not record their rounding
    errors in a residual.
    """
    return {path: leaf for path, leaf in gradients(rank, step).items() if path not in ("half", "steps")}


TWO_LEVELS = (
    *(pc.error_feedback(), pc.compress("sign"), pc.ring_reduce(axis="local")),
    *(pc.error_feedback(), pc.compress("int4"), pc.ring_reduce(axis="node")),
)
SUM_THEN_MEAN = (
    *(pc.error_feedback(), pc.compress("sign"), pc.ring_reduce(op="sum", axis="local")),
    *(pc.error_feedback(), pc.compress("int4"), pc.ring_reduce(axis="node"), pc.scale(0.5)),
)
ONE_LEVEL = (pc.error_feedback(), pc.shard("local"), pc.compress("int8"), pc.ring_reduce(axis="node"))


@pytest.mark.parametrize(
    "pieces",
    [(TWO_LEVELS, ONE_LEVEL, TWO_LEVELS), (ONE_LEVEL, TWO_LEVELS, TWO_LEVELS), (SUM_THEN_MEAN, ONE_LEVEL)],
    ids=["two, one, two", "one, two, two", "sum, one"],
)
def test_piecewise_with_two_error_feedback_stages_conserves_gradients(pieces):
    pipeline = pc.piecewise({2 * i: pc.chain(*stages) for i, stages in enumerate(pieces)})
    states, books = run(pipeline, 4, 2 * len(pieces), make=draw_wide_gradients, axes={"node": 2, "local": 2})
    books.check(states, gradients(0, 0))


def test_residuals_survive_a_piecewise_phase_without_error_feedback():
    pieces = {0: feedback(pc.compress("sign"), pc.ring_reduce()), 2: pc.ring_reduce()}
    pieces[4] = feedback(pc.compress("int8"), pc.ring_reduce())
    states, books = run(pc.piecewise(pieces), 3, 6, make=draw_wide_gradients)
    books.check(states, gradients(0, 0))
    assert not any(leaf.any() for leaf in states[0]["error_feedback"]["residual"].values()), "left behind"


def draw_nonfinite_gradients(rank: int, step: int, bad: float) -> dict[str, Tensor]:
    tree = gradients(rank, step)
    tree["matrix"][3, 3] = bad
    return tree


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), float("-inf")])
@pytest.mark.parametrize(
    "inner",
    [feedback(pc.low_rank(2), pc.bucketize(), pc.compress("int8"), pc.ring_reduce()), pc.partition(RULES)],
    ids=["chain", "partition"],
)
def test_skipped_step_leaves_the_compression_state_unchanged(inner, bad):
    n = 3
    pipeline = pc.chain(pc.skip_nonfinite(), inner)
    states, books = run(pipeline, n, 2, Books(n, 2))
    for bad_rank in range(n):
        trees = [draw_nonfinite_gradients(r, 2, bad) if r == bad_rank else gradients(r, 2) for r in range(n)]
        with pytest.warns(RuntimeWarning, match="zeros=True"):
            ran = pc.simulate(pipeline, trees, states)
        for before, after, tree in zip(states, ran.states, ran.trees, strict=True):
            assert all(leaf.isnan().all() for leaf in tree.values() if leaf.dtype.is_floating_point)
            assert after["step"] == before["step"] + 1
            assert after["skip_nonfinite"] == {"skipped": bad_rank + 1, "in_a_row": bad_rank + 1}
            stage_keys = before.keys() - {"step", "skip_nonfinite"}
            assert same_data({key: after[key] for key in stage_keys}, {key: before[key] for key in stage_keys})
        states = ran.states
    states, books = run(pipeline, n, 2, books, states, first=3)
    books.check(states, gradients(0, 0))
    assert states[0]["skip_nonfinite"] == {"skipped": 3, "in_a_row": 0}


def test_piecewise_transfers_residuals_even_if_the_switching_step_is_skipped():
    pieces = {0: feedback(pc.compress("int4"), pc.ring_reduce()), 2: feedback(pc.compress("int8"), pc.ring_reduce())}
    pipeline = pc.chain(pc.skip_nonfinite(), pc.piecewise(pieces))
    states, books = run(pipeline, 2, 2)
    with pytest.warns(RuntimeWarning, match="zeros=True"):
        states = pc.simulate(pipeline, [draw_nonfinite_gradients(r, 2, float("nan")) for r in range(2)], states).states
    states, books = run(pipeline, 2, 1, books, states, first=3)
    books.check(states, gradients(0, 0))
    assert not any(leaf.any() for leaf in states[0]["error_feedback"]["residual"].values()), "left behind"
