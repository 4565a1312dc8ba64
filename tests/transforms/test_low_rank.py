"""Test `low_rank` against published PowerSGD and Dion results, and on degenerate or extremely scaled matrices."""

from __future__ import annotations

import copy
import math
import pickle
import re

import pytest
import torch
from torch import Tensor

import ptcollect as pc
from ptcollect.transforms.orthonormal import orthonormal
from tests.support.codec_table import same_data

RING = pc.ring_reduce()


def real(*shape: int, seed: int = 0, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64).to(dtype)


def steps(sync: pc.Pipeline, trees: list[dict[str, Tensor]], count: int) -> pc.Simulation:
    """Simulate `count` steps with the same gradients, and return the last step."""
    run = pc.simulate(sync, trees)
    for _ in range(count - 1):
        run = pc.simulate(sync, trees, run.states)
    return run


# Dion --------------------------------------------------------------------------------------------------------------


def published_dion(grads: list[Tensor], basis: Tensor, mu: float) -> tuple[Tensor, Tensor]:
    """Run Algorithm 1 of the Dion paper in float64, and return the last update and the final momentum."""
    momentum, q = torch.zeros_like(grads[0]), basis
    for grad in grads:
        buffer = momentum + grad
        p, r = torch.linalg.qr(buffer @ q)
        p = p * r.diagonal().sign()
        right = buffer.T @ p
        momentum = buffer - (1 - mu) * p @ right.T
        q = right / right.norm(dim=0)
    return p @ q.T, momentum


@pytest.mark.parametrize("n", [1, 3])
def test_orthonormal_update_with_error_feedback_matches_dion(n):
    sync = pc.chain(pc.error_feedback(keep=0.95), pc.low_rank(8, update="orthonormal"), pc.ring_reduce())
    shapes = {"wide": (40, 96), "tall": (96, 40), "small": (9, 9)}
    trees = [[{k: real(*s, seed=100 * r + t) for k, s in shapes.items()} for r in range(n)] for t in range(8)]
    states = [sync.init(trees[0][0])] * n
    for given in trees:
        run = pc.simulate(sync, given, states)
        states = run.states
    for path in shapes:
        means = [sum(tree[path].double() for tree in given) / n for given in trees]
        basis = sync.init(trees[0][0])["low_rank"]["basis"][path].double()
        update, momentum = published_dion(means, basis, 0.95)
        mean_residual = sum(state["error_feedback"]["residual"][path].double() for state in states) / n
        torch.testing.assert_close(mean_residual, momentum, rtol=0, atol=5e-6)
        torch.testing.assert_close(run.trees[0][path].double(), update, rtol=0, atol=5e-6)


# Published numbers --------------------------------------------------------------------------------------------------


def resnet18_for_cifar10() -> dict[str, tuple[int, ...]]:
    """Return ResNet-18's parameter shapes: a 3x3 stem, four stages of two blocks, and 1x1 shortcuts between widths."""
    shapes: dict[str, tuple[int, ...]] = {}

    def conv(name: str, out: int, into: int, size: int) -> None:
        shapes[f"{name}.weight"] = (out, into, size, size)
        shapes[f"{name}.norm.weight"] = shapes[f"{name}.norm.bias"] = (out,)

    conv("stem", 64, 3, 3)
    into = 64
    for stage, out in enumerate((64, 128, 256, 512)):
        for block in range(2):
            conv(f"{stage}.{block}.first", out, into, 3)
            conv(f"{stage}.{block}.second", out, out, 3)
            if into != out:
                conv(f"{stage}.{block}.shortcut", out, into, 1)
            into = out
    shapes["fc.weight"], shapes["fc.bias"] = (10, 512), (10,)
    return shapes


def test_resnet18_parameter_counts_match_the_powersgd_paper():
    shapes = resnet18_for_cifar10().values()
    assert sum(math.prod(shape) for shape in shapes if len(shape) > 1) == 11_164_352
    assert sum(math.prod(shape) for shape in shapes if len(shape) == 1) == 9_610


@pytest.mark.parametrize(("rank", "times", "mebibytes"), [(1, 243.26, 4.21), (2, 135.84, 7.53), (4, 72.13, 14.18)])
def test_powersgd_compresses_resnet18_as_published(rank, times, mebibytes):
    # Between two ranks a ring sends each of its numbers once, so that bytes are those of the paper's table.
    grads = {name: torch.zeros(shape) for name, shape in resnet18_for_cifar10().items()}
    dense = 4 * (11_164_352 + 9_610)
    assert dense * 24 / 2**20 == pytest.approx(1023.0, abs=0.05)
    run = pc.simulate(pc.chain(pc.low_rank(rank), pc.bucketize(), RING), [grads] * 2)
    for sent in run.bytes:
        assert dense / sent == pytest.approx(times, abs=0.005)
        assert sent * 24 / 2**20 == pytest.approx(mebibytes, abs=0.005)
    for tree in run.trees:  # all of them zero, where torch's own hook makes NaN
        assert not any(leaf.any() for leaf in tree.values())


def test_uncompressed_ring_on_two_ranks_sends_four_bytes_per_element():
    assert pc.simulate(RING, [{"w": torch.zeros(100, 100)}] * 2).bytes == [40_000] * 2


# Which leaves are factorized ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("shape", "rank", "numbers"),
    [
        ((8, 8), 1, 16),
        ((8, 8), 2, 32),
        ((8, 8), 4, 64),  # 64 either way: dense
        ((8, 8), 100, 64),
        ((2, 3), 2, 6),  # pytorch#52034: P and Q would be larger
        ((3, 5), 4, 15),
        ((5, 4, 3, 3), 1, 5 + 36),  # seen as 5 x 36
        ((6, 1, 1), 1, 6),
        ((1, 100), 1, 100),
        ((100, 1), 1, 100),
        ((7,), 1, 7),
        ((), 1, 1),
        ((0, 9), 1, 0),
        ((9, 0), 1, 0),
    ],
)
@pytest.mark.parametrize("feedback", [False, True])
def test_leaf_is_factorized_only_if_that_sends_fewer_bytes(shape, rank, numbers, feedback):
    sync = pc.chain(*([pc.error_feedback()] if feedback else []), pc.low_rank(rank), pc.all_gather_avg())
    trees = [{"w": real(*shape, seed=seed)} for seed in range(2)]
    run = pc.simulate(sync, trees)
    assert run.bytes == [4 * numbers] * 2
    assert run.trees[0]["w"].shape == shape
    if numbers == math.prod(shape):
        assert torch.equal(run.trees[0]["w"], (trees[0]["w"] + trees[1]["w"]) / 2)


def test_all_p_factors_share_one_bucket_and_all_q_factors_another():
    trees = [{f"w{i}": real(20, 10, seed=9 * r + i) for i in range(5)} | {"b": real(3, seed=r)} for r in range(2)]
    run = pc.simulate(pc.chain(pc.low_rank(2), pc.bucketize(), RING), trees)
    once = pc.simulate(RING, [torch.zeros(4)] * 2)
    assert run.rounds == [2 * rounds for rounds in once.rounds]
    assert run.messages == [2 * messages for messages in once.messages]
    assert sum(run.bytes) == 2 * 4 * (5 * 2 * (20 + 10) + 3)


def test_16_bit_codecs_apply_to_the_low_rank_factors():
    # Codecs apply to P and Q as to any other tensor.
    trees = [{"w": real(20, 10, seed=r)} for r in range(2)]
    for codec, each in (("bf16", 2), ("fp16", 2)):
        run = pc.simulate(pc.chain(pc.low_rank(2), pc.compress(codec), RING), trees)
        assert run.bytes == [each * 2 * 30] * 2


# Results ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("rank", [1, 2, 3])
@pytest.mark.parametrize("n", [1, 2, 3, 4])
def test_low_rank_mean_is_recovered_exactly(n, rank):
    # One power iteration from a random basis spans the columns; a second removes the dependence on that basis.
    left, right = real(12, rank, seed=1), real(rank, 15, seed=2)
    trees = [{"w": left @ (right * (1 + r))} for r in range(n)]
    mean = sum(tree["w"].double() for tree in trees) / n
    for run in (steps(pc.chain(pc.low_rank(rank), RING), trees, count) for count in (1, 2, 5)):
        off = (run.trees[0]["w"].double() - mean).norm() / mean.norm()
        assert off < 1e-5


def test_error_converges_to_that_of_the_best_low_rank_approximation():
    singular = torch.tensor([10.0, 8.0, 6.0, 2.0, 1.0, 0.5, 0.2, 0.1], dtype=torch.float64)
    left, right = (torch.linalg.qr(real(size, 8, seed=size, dtype=torch.float64)).Q for size in (20, 30))
    mean = (left * singular) @ right.T
    noise = real(20, 30, seed=5, dtype=torch.float64)
    trees = [{"w": mean + noise}, {"w": mean - noise}]  # no rank has the mean's singular vectors
    best = float(singular[3:].norm())
    sync, states, errors = pc.chain(pc.low_rank(3), RING), None, []
    for _ in range(12):
        run = pc.simulate(sync, trees, states)
        states = run.states
        errors.append(float((run.trees[0]["w"] - mean).norm()))
    assert all(error >= best * (1 - 1e-9) for error in errors)
    assert errors[0] > 1.05 * best  # a cold start is worse
    assert errors[-1] < 1.0001 * best
    assert errors[0] > errors[1] > errors[3] > errors[-1] * (1 - 1e-9)  # the warm start gains with each step


def test_result_is_an_orthogonal_projection_of_the_mean():
    # y = P P^T M for an orthonormal P: never larger than M, and orthogonal to what is left.
    trees = [{"w": real(9, 11, seed=r)} for r in range(3)]
    mean = sum(tree["w"].double() for tree in trees) / 3
    y = steps(pc.chain(pc.low_rank(2), RING), trees, 2).trees[0]["w"].double()
    assert float((y * (mean - y)).sum()) == pytest.approx(0, abs=1e-4)
    assert torch.linalg.matrix_rank(y, rtol=1e-5) == 2
    assert y.norm() < mean.norm()


def test_strides_and_dtypes_are_preserved(as_adapter):
    trees = [
        {
            "t": real(11, 9, seed=r).T,
            "c": real(4, 3, 5, 5, seed=r).contiguous(memory_format=torch.channels_last),
            "h": real(9, 9, seed=r, dtype=torch.bfloat16),
            "d": real(9, 9, seed=r, dtype=torch.float64),
            "i": torch.full((9, 9), 3 + 2 * r, dtype=torch.int32),
            "z": real(9, 9, seed=r).to(torch.complex64),
        }
        for r in range(2)
    ]
    run = pc.simulate(pc.chain(pc.error_feedback(), pc.low_rank(2), RING), trees)
    for path, leaf in run.trees[0].items():
        assert (leaf.stride(), leaf.dtype, leaf.shape) == (
            trees[0][path].stride(),
            trees[0][path].dtype,
            trees[0][path].shape,
        )
    assert torch.equal(run.trees[0]["i"], torch.full((9, 9), 4, dtype=torch.int32))
    assert torch.allclose(run.trees[0]["z"], (trees[0]["z"] + trees[1]["z"]) / 2)


def test_channels_last_leaves_give_the_results_of_contiguous_ones():
    trees = [{"w": real(4, 3, 5, 5, seed=r)} for r in range(2)]
    strided = [{"w": tree["w"].contiguous(memory_format=torch.channels_last)} for tree in trees]
    sync = pc.chain(pc.error_feedback(), pc.low_rank(2), RING)
    assert torch.equal(steps(sync, strided, 2).trees[0]["w"], steps(sync, trees, 2).trees[0]["w"])


def test_low_rank_is_the_identity_at_world_size_one():
    # horovod#578: compression that cannot help. Nothing would be sent, so nothing need be lost.
    grads = {"w": real(8, 8)}
    run = pc.simulate(pc.chain(pc.low_rank(1), RING), [grads])
    assert run.bytes == [0]
    assert torch.equal(run.trees[0]["w"], grads["w"])


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_non_finite_gradient_at_world_size_one_gives_nan_and_keeps_the_state(value):
    sync = pc.chain(pc.error_feedback(), pc.low_rank(2), RING)
    grads = {"w": real(8, 6), "b": real(8, seed=1)}
    before = pc.simulate(sync, [grads]).states
    grads["w"][3, 2] = value
    run = pc.simulate(sync, [grads], before)
    assert all(leaf.isnan().all() for leaf in run.trees[0].values())
    for stage in ("error_feedback", "low_rank"):
        torch.testing.assert_close(run.states[0][stage], before[0][stage], rtol=0, atol=0)


# Degenerate matrices for QR and power iteration ---------------------------------------------------------------------

CODECS = (None, "bf16", "int8", "int4", "fp8", "sign", "ternary", "topk")


def pipeline(codec: str | None, rank: int = 2) -> pc.Pipeline:
    return pc.chain(pc.error_feedback(), pc.low_rank(rank), *([pc.compress(codec)] if codec else []), RING)


def finite(run: pc.Simulation) -> bool:
    leaves = [leaf for tree in run.trees for leaf in tree.values()]
    states = [state[stage][part] for state in run.states for stage, part in PARTS]
    return all(bool(torch.isfinite(leaf).all()) for leaf in (*leaves, *(leaf for s in states for leaf in s.values())))


PARTS = (("error_feedback", "residual"), ("low_rank", "basis"))


@pytest.mark.parametrize("codec", CODECS)
def test_zero_gradients_give_zero_results_and_finite_state(codec):
    trees = [{"w": torch.zeros(9, 12), "v": torch.zeros(3), "half": torch.zeros(9, 9, dtype=torch.bfloat16)}] * 2
    run = steps(pipeline(codec), trees, 3)
    assert finite(run)
    assert not any(leaf.any() for leaf in run.trees[0].values())
    assert not any(leaf.any() for leaf in run.states[0]["error_feedback"]["residual"].values())
    # Nonzero gradients after the zeros must give a nonzero result.
    later = pc.simulate(pipeline(codec), [{**trees[0], "w": torch.ones(9, 12)}] * 2, run.states)
    assert finite(later)
    assert later.trees[0]["w"].any()


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("size", [1e-44, 1e-30, 3e37])
def test_huge_and_tiny_numbers_stay_finite(size, codec):
    full = torch.full((6, 8), size)
    mixed = real(6, 8).clamp(-1, 1).double().mul(size).float()
    alone = torch.zeros(6, 8)
    alone[2, 3] = size
    for matrix in (full, mixed, alone):
        sync = pipeline(codec, 1)
        states = None
        for _ in range(2):
            run = pc.simulate(sync, [{"w": matrix}, {"w": matrix}], states)
            states = run.states
            assert finite(run)


@pytest.mark.parametrize("size", [1e-30, 1.0, 1e30, 3e37])
def test_approximation_is_scale_invariant(size):
    matrix = (real(6, 1) @ real(1, 8, seed=1)).clamp(-1, 1)
    run = pc.simulate(pc.chain(pc.low_rank(2), RING), [{"w": matrix * size}] * 2)
    plain = pc.simulate(pc.chain(pc.low_rank(2), RING), [{"w": matrix}] * 2)
    assert torch.allclose(run.trees[0]["w"].double() / size, plain.trees[0]["w"].double(), atol=1e-5)


def test_values_near_the_float32_maximum_stay_finite_for_one_step():
    # One step; error feedback may then add two of them up, which no float32 can hold.
    most = torch.finfo(torch.float32).max
    run = pc.simulate(pc.chain(pc.low_rank(1), RING), [{"w": torch.full((6, 6), most * 0.9)}] * 2)
    assert torch.isfinite(run.trees[0]["w"]).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
@pytest.mark.parametrize(("shape", "rank"), [((3, 5), 4), ((3, 5), 1), ((40, 7), 5), ((7, 40), 5), ((2, 90), 8)])
def test_results_are_finite_for_low_precision_dtypes_and_rank_above_the_row_count(shape, rank, dtype):
    # pytorch PR 72043: QR lacks bf16, and rank may exceed rows.
    trees = [{"w": real(*shape, seed=r, dtype=dtype)} for r in range(2)]
    run = steps(pc.chain(pc.error_feedback(), pc.low_rank(rank), RING), trees, 3)
    assert finite(run)
    assert run.trees[0]["w"].dtype == dtype


@pytest.mark.parametrize("codec", CODECS)
def test_rank_deficient_matrices_give_finite_results_and_an_orthonormal_basis(codec):
    one = torch.zeros(9, 12)
    one[4] = 1.0
    for matrix in (torch.ones(9, 12), one, one.T.reshape(9, 12), real(9, 1) @ real(1, 12)):
        run = steps(pipeline(codec, 3), [{"w": matrix}] * 2, 4)
        assert finite(run)
        if codec is None:
            once = pc.simulate(pc.chain(pc.low_rank(3), RING), [{"w": matrix}] * 2)
            assert torch.allclose(once.trees[0]["w"], matrix, atol=1e-5)
        q = run.states[0]["low_rank"]["basis"]["w"].double()
        assert torch.allclose(q.T @ q, torch.eye(3, dtype=torch.float64), atol=1e-5)


# State --------------------------------------------------------------------------------------------------------------


def test_the_basis_is_the_same_on_all_ranks_and_in_every_process():
    sync = pc.chain(pc.low_rank(2), RING)
    params = {"a": torch.zeros(9, 12), "b": torch.ones(9, 12), "v": torch.zeros(3)}
    rng = torch.get_rng_state()
    one, other = sync.init(params), sync.init({path: leaf + 1 for path, leaf in params.items()})
    assert torch.equal(torch.get_rng_state(), rng)
    assert set(one["low_rank"]["basis"]) == {"a", "b"}
    assert all(torch.equal(one["low_rank"]["basis"][path], other["low_rank"]["basis"][path]) for path in "ab")
    assert not torch.equal(one["low_rank"]["basis"]["a"], one["low_rank"]["basis"]["b"])
    run = steps(sync, [{path: real(*leaf.shape, seed=r) for path, leaf in params.items()} for r in range(3)], 3)
    for state in run.states[1:]:
        assert all(torch.equal(state["low_rank"]["basis"][p], run.states[0]["low_rank"]["basis"][p]) for p in "ab")


@pc.reducer
async def then_threads(x, comm):
    """Return the mean, and then set torch's thread count to ``rank + 1``."""
    mean = await pc.all_to_all_avg.function(x, comm)
    torch.set_num_threads(comm.rank + 1)
    return mean


@pytest.mark.parametrize(("shape", "rank"), [((20000, 64), 4), ((33, 65), 4), ((300, 5000), 32)], ids=str)
def test_ranks_with_different_thread_counts_stay_bitwise_identical(shape, rank):
    # LAPACK's QR and MKL's products round differently by thread count, and replicas that diverge once stay different.
    sync = pc.chain(pc.error_feedback(), pc.low_rank(rank), then_threads())
    states = None
    for step in range(2):
        run = pc.simulate(sync, [{"w": real(*shape, seed=10 * step + r)} for r in range(4)], states)
        states = run.states
        for r in range(1, 4):
            assert torch.equal(run.trees[r]["w"], run.trees[0]["w"]), f"step {step}, rank {r}"
            assert same_data(states[r]["low_rank"], states[0]["low_rank"]), f"step {step}, rank {r}"


@pytest.mark.parametrize("scales", [(0, 0, 0), (3, 0, -3), (-30, 30, 0), (0, -9, -18)], ids=str)
@pytest.mark.parametrize("rows", [4, 50, 3000])
def test_bases_are_orthonormal_and_span_the_columns(rows, scales):
    p = (real(rows, 3, dtype=torch.float64) * 10.0 ** torch.tensor(scales)).float()
    basis = orthonormal({"p": p})["p"].double()
    assert (basis.T @ basis - torch.eye(3)).abs().max() < 1e-6
    left = p.double() - basis @ (basis.T @ p.double())
    assert (left.norm(dim=0) / p.double().norm(dim=0)).max() < 1e-5


def test_low_rank_basis_is_unchanged_for_a_parameter_whose_gradient_is_none():
    sync = pc.chain(pc.low_rank(2), RING)
    trees = [{"a": real(9, 9, seed=r), "b": real(9, 9, seed=5 + r)} for r in range(2)]
    before = pc.simulate(sync, trees)
    after = pc.simulate(sync, [{"a": None, "b": tree["b"]} for tree in trees], before.states)
    assert after.trees[0]["a"] is None
    bases = [run.states[0]["low_rank"]["basis"] for run in (before, after)]
    assert torch.equal(bases[0]["a"], bases[1]["a"])
    assert not torch.equal(bases[0]["b"], bases[1]["b"])


def test_low_rank_does_not_mutate_inputs_or_states():
    sync = pipeline("int8")
    trees = [{"w": real(9, 9, seed=r), "v": real(3, seed=r)} for r in range(2)]
    states = pc.simulate(sync, trees).states
    before = copy.deepcopy((trees, states))
    pc.simulate(sync, trees, states)
    assert same_data(before, (trees, states))


# Invalid usage ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("build", "parts"),
    [
        (lambda: pc.chain(pc.low_rank(2), pc.gather_avg()), ("low_rank(2)", "gather_avg()", "the same result")),
        (lambda: pc.chain(pc.low_rank(2), pc.low_rank(1), RING), ("low_rank(1) inside low_rank(2)",)),
        (
            lambda: pc.chain(pc.low_rank(2), pc.error_feedback(), pc.compress("int8"), RING),
            ("error_feedback() must come before low_rank(2)", "chain(error_feedback(), low_rank(2), compress("),
        ),
        (lambda: pc.chain(pc.low_rank(2), pc.skip_nonfinite(), RING), ("skip_nonfinite() inside low_rank(2)",)),
        (lambda: pc.chain(pc.low_rank(2), pc.scale(2.0), RING), ("scale(2.0) inside low_rank(2)",)),
        (lambda: pc.chain(pc.low_rank(2)(RING), pc.low_rank(1)), ("no reducer after it",)),
        (lambda: pc.low_rank({"w": torch.ones(1)}), ("tree", "low_rank")),
    ],
)
def test_invalid_low_rank_compositions_raise_at_construction(build, parts):
    with pytest.raises(pc.PipelineError, match="".join(f"(?=.*{re.escape(part)})" for part in parts)):
        build()


@pytest.mark.parametrize("rank", [0, -1, 1.5, True, "2"])
def test_invalid_approximation_rank_raises(rank):
    with pytest.raises(ValueError, match=re.escape(f"low_rank(rank): expected an integer >= 1, got {rank!r}")):
        pc.low_rank(rank)


def test_state_with_a_mismatched_shape_raises():
    sync = pc.chain(pc.low_rank(2), RING)
    state = sync.init({"w": torch.zeros(9, 9)})
    with pytest.raises(pc.PipelineError, match=r"\(9, 2\) .* in low_rank.basis for leaf 'w', but expected \(10, 2\)"):
        pc.simulate(sync, [{"w": torch.ones(9, 10)}] * 2, [state] * 2)


def test_pipeline_round_trips_through_repr_pickle_and_copy():
    sync = pc.chain(pc.error_feedback(), pc.low_rank(), pc.bucketize(), pc.compress("int8"), RING)
    assert repr(sync) == 'chain(error_feedback(), low_rank(), bucketize(), compress("int8"), ring_reduce())'
    names = {name: getattr(pc, name) for name in pc.__all__}
    for other in (eval(repr(sync), names), pickle.loads(pickle.dumps(sync)), copy.deepcopy(sync)):
        assert other == sync
        assert hash(other) == hash(sync)
    assert pc.low_rank(4) == pc.low_rank()
    assert pc.low_rank(3) != pc.low_rank()


def test_rounding_of_the_dion_update_does_not_enter_the_residual():
    # The update has length 1 whatever the gradient: its rounding would drown small gradients.
    grad = {"w": (torch.randn(32, 32, generator=torch.Generator().manual_seed(0)) * 1e-8).bfloat16()}
    narrow, wide = (
        pc.simulate(pc.recipes.dion(4), [tree] * 2).states[0]["error_feedback"]["residual"]["w"]
        for tree in (grad, {"w": grad["w"].float()})
    )
    assert torch.equal(narrow, wide)


def test_orthonormal_update_does_not_amplify_rounding_noise():
    column, row = (torch.randn(16, generator=torch.Generator().manual_seed(seed)) for seed in range(2))
    sync = pc.chain(pc.error_feedback(keep=0.95), pc.low_rank(4, update="orthonormal"), pc.ring_reduce())
    got = pc.simulate(sync, [{"w": torch.outer(column, row)}] * 2).trees[0]["w"]
    torch.testing.assert_close(got, torch.outer(column / column.norm(), row / row.norm()), rtol=0, atol=1e-4)
