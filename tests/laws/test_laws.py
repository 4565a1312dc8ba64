"""Test the invariants ("laws") of docs/design.md in the simulator, for every pipeline of the shared test table.

Every pipeline runs on every kind of leaf, and cycles through containers and world sizes. A `Run` holds the data that
the tests inspect. `test_gloo.py` runs the same table on real processes.
"""

from __future__ import annotations

import functools
import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

import ptcollect as pc
from tests.laws.runs import (
    CODED,
    MEANS,
    SIZES,
    WIRES,
    assert_no_complaints,
    every_mean,
    simulate_consensus,
    simulate_on_ones,
)
from tests.support import oracle
from tests.support.checks import all_of
from tests.support.oracle import leaves
from tests.support.tables import PIPELINES, STATEFUL, TREES, WORLD_SIZES, Row, make

LEAF_TREES = ("mixed", "strided", "expanded", "complex", "integers", "narrow", "requires_grad")
CONTAINER_TREES = [name for name in TREES if name not in LEAF_TREES]
every_pipeline = pytest.mark.parametrize("row", PIPELINES + STATEFUL, ids=lambda row: row.id)


@dataclass(frozen=True)
class Run:
    """The inputs, results and side effects of one simulated pipeline call."""

    tree: str
    n: int
    inputs: list[Any]
    result: pc.Simulation
    side_effects: list[str]
    step: int = 0

    def __str__(self) -> str:
        return f"tree {self.tree!r} on {self.n} ranks" + f", step {self.step}" * bool(self.step)


@functools.cache
def run(row: Row, tree: str, n: int, step: int = 0) -> Run:
    inputs = [make(tree, rank) for rank in range(n)]
    states = run(row, tree, n, step - 1).result.states if step else row.begin(inputs)
    before, globals_before = [storages(each) for each in inputs], process_state()
    states_before = [storages(each) for each in states]
    result = row.simulate(inputs, states)
    side_effects = [f"{what} changed" for what, value in process_state().items() if value != globals_before[what]]
    for rank, each in enumerate(inputs):
        if storages(each) != before[rank]:
            side_effects.append(f"the input of rank {rank} changed")
        if storages(states[rank]) != states_before[rank]:
            side_effects.append(f"the state of rank {rank} changed")
    inputs_and_states = [*inputs, *states, *result.states]
    owners = {
        leaf.untyped_storage().data_ptr()
        for each in inputs_and_states
        for leaf in leaves(each)
        if isinstance(leaf, Tensor)
    }
    for rank, each in enumerate(result.trees):
        side_effects.extend(
            f"leaf {i} of rank {rank}'s result shares storage with an input or a state"
            for i, leaf in enumerate(leaves(each))
            if leaf is not None and leaf.numel() and leaf.untyped_storage().data_ptr() in owners
        )
    return Run(tree, n, inputs, result, side_effects, step)


def runs(row: Row) -> Iterator[Run]:
    """Simulate the pipeline of the test case `row` on a range of inputs, and yield a `Run` for each call.

    The inputs cover every kind of tensor and a quarter of the container types. The world sizes vary between cases.
    """
    index = [*PIPELINES, *STATEFUL].index(row)
    for i, tree in enumerate([*LEAF_TREES, *CONTAINER_TREES[index % 4 :: 4]], index):
        n = max(WORLD_SIZES[i % len(WORLD_SIZES)], row.ranks)
        yield run(row, tree, n)
        if row.pipeline.stateful:
            yield run(row, tree, n, 1)


def storages(tree: Any) -> list[bytes]:
    """Return the bytes of each leaf's whole storage, including the gaps between strided elements."""
    found = (leaf.untyped_storage() for leaf in leaves(tree) if isinstance(leaf, Tensor))
    return [torch.tensor([], dtype=torch.uint8).set_(storage).numpy().tobytes() for storage in found]


def process_state() -> dict[str, Any]:
    """Return the global state that a call must not change, such as RNG states and the default dtype."""
    return {
        "torch's RNG state": torch.get_rng_state().numpy().tobytes(),
        "numpy's RNG state": np.random.get_state()[1].tobytes(),  # noqa: NPY002  (the global one is the point)
        "Python's RNG state": random.getstate(),
        "the default dtype": torch.get_default_dtype(),
        "the thread count": torch.get_num_threads(),
        "the grad mode": torch.is_grad_enabled(),
        "the inference mode": torch.is_inference_mode_enabled(),
    }


def pairs(one: Run) -> Iterator[tuple[str, Tensor | None, Tensor | None]]:
    """Yield a label, the input leaf and the result leaf, for each leaf of every rank."""
    for rank in range(one.n):
        for i, (old, new) in enumerate(zip(leaves(one.inputs[rank]), leaves(one.result.trees[rank]), strict=True)):
            yield f"{one}: leaf {i} of rank {rank}", old, new


# 1. Pure ------------------------------------------------------------------------------------------------------------


@every_pipeline
def test_law_1_a_call_has_no_side_effects(row: Row):
    assert_no_complaints([f"{one}: {effect}" for one in runs(row) for effect in one.side_effects])


@pytest.mark.parametrize("row", [*PIPELINES, *STATEFUL, *CODED], ids=lambda row: row.id)
def test_law_1_the_default_device_does_not_matter(row: Row):
    # It may be "cuda" while the tree is on the CPU; on "meta" there are no numbers at all.
    trees = [make("mixed", rank) for rank in range(max(2, row.ranks))]
    with torch.device("meta"):
        moved = row.simulate(trees, row.begin(trees))
    assert oracle.same_bits(moved.trees, row.simulate(trees, row.begin(trees)).trees)


@every_pipeline
def test_law_2_structure_shape_dtype_device_and_strides_are_preserved(row: Row):
    complaints = []
    for one in runs(row):
        for rank in range(one.n):
            if oracle.structure(one.result.trees[rank]) != oracle.structure(one.inputs[rank]):
                complaints.append(f"{one}: another structure on rank {rank}")
            if type(one.result.trees[rank]) is not type(one.inputs[rank]) and not isinstance(one.inputs[rank], Tensor):
                complaints.append(f"{one}: a {type(one.result.trees[rank]).__name__} on rank {rank}")
        complaints.extend(f"{where}: {odd}" for where, old, new in pairs(one) if (odd := difference(old, new, row)))
    assert_no_complaints(complaints)


def difference(old: Tensor | None, new: Tensor | None, row: Row | None = None) -> str | None:
    if old is None or new is None:
        return None if old is new else f"was {old}, is {new}"
    for what, a, b in (
        ("shape", old.shape, new.shape),
        ("dtype", row.result_dtype(old.dtype) if row else old.dtype, new.dtype),
        ("device", old.device, new.device),
        ("strides", oracle.strides(old), oracle.strides(new)),
    ):
        if a != b and not (what == "strides" and no_longer_repeats(old, new)):
            return f"{what} {a} became {b}"
    return None


def no_longer_repeats(old: Tensor, new: Tensor) -> bool:
    """Return whether the input `old` is an expanded (stride 0) tensor while the result `new` is contiguous.

    This is allowed because a ring all-reduce may sum the repeated elements in different orders, making them unequal.
    """
    return 0 in old.stride() and new.is_contiguous()


@pytest.mark.parametrize(
    "mean", [pc.all_to_all_avg(), pc.all_gather_avg(), pc.chain(pc.bucketize(8), pc.all_to_all_avg())]
)
def test_an_expanded_leaf_stays_expanded_if_all_elements_are_summed_in_the_same_order(mean):
    inputs = [torch.tensor([[1.5], [2.5 * rank]]).expand(2, 3) for rank in range(3)]
    for result in pc.simulate(mean, inputs).trees:
        assert result.stride() == (1, 0)
        assert result.tolist() == [[1.5] * 3, [2.5] * 3]


def test_results_keep_the_input_strides_even_if_a_stage_makes_them_contiguous():
    inputs = [{"w": torch.arange(12.0).reshape(3, 4).T + rank} for rank in range(2)]
    dense = pc.stateless(lambda tree: {"w": tree["w"].contiguous()})
    for pipeline in (dense, pc.chain(dense, pc.ring_reduce()), pc.chain(pc.ring_reduce(), dense)):
        for old, new in zip(inputs, pc.simulate(pipeline, inputs).trees, strict=True):
            assert difference(old["w"], new["w"]) is None, pipeline


# 3. Agreement -------------------------------------------------------------------------------------------------------


def test_consensus_is_true_only_for_pipelines_with_equal_results_on_all_ranks():
    agree = {row.id: row.pipeline.consensus for row in PIPELINES}
    assert agree["ring_reduce()"]
    assert agree["chain(gather_avg(), broadcast())"]
    assert not agree["gather_avg()"]
    assert not agree["scale(2.0)"]


AGREEING = [row for row in PIPELINES + STATEFUL if row.pipeline.consensus and row.pipeline.works_on != "parameters"]
"""Pipelines on parameters are excluded, because parameters differ by rank between outer steps."""


@pytest.mark.parametrize("row", AGREEING, ids=lambda row: row.id)
def test_law_3_bit_identical_on_every_rank(row: Row):
    assert_no_complaints(
        [
            f"{one}: rank {rank} differs from rank 0"
            for one in runs(row)
            for rank in range(1, one.n)
            if not oracle.same_bits(one.result.trees[0], one.result.trees[rank])
        ]
    )


# 4. Exact -----------------------------------------------------------------------------------------------------------


@every_pipeline
def test_law_4_results_match_the_float64_reference_within_tolerance(row: Row):
    complaints = []
    for one in runs(row):
        if one.step:
            continue  # later steps include a residual, or run another piece of piecewise
        right = row.expected(one.inputs)
        for rank in range(one.n):
            for i, (got, leaf) in enumerate(zip(leaves(one.result.trees[rank]), right[rank], strict=True)):
                if leaf is not None and got is not None and (wrong := oracle.complaint(got, leaf)):
                    complaints.append(f"{one}: leaf {i} of rank {rank}: {wrong}")
    assert_no_complaints(complaints)


@every_mean
def test_mean_of_distinct_powers_of_ten_on_four_ranks_is_exact(mean):
    # All-ones data hid a wrong ring, pytorch#31572.
    inputs = [torch.full((5,), 10.0**rank) for rank in range(4)]
    assert simulate_consensus(mean, inputs).tolist() == [1111 / 4] * 5


@every_mean
@pytest.mark.parametrize("n", [2, 5])
@pytest.mark.parametrize(
    ("value", "dtype"),
    [
        (40000.0, torch.float16),
        (65504.0, torch.float16),
        (3e38, torch.float32),
        (3e38, torch.bfloat16),
        (-1.7e308, torch.float64),
        (448.0, torch.float8_e4m3fn),
        (57344.0, torch.float8_e5m2),
    ],
    ids=str,
)
def test_representable_mean_has_no_intermediate_overflow(mean, n, value, dtype):
    inputs = [torch.full((n + 1,), value, dtype=dtype)] * n
    got, right = simulate_consensus(mean, inputs), oracle.expected([oracle.mean()], inputs)[0][0]
    assert oracle.complaint(got, right) is None
    if n == 2:
        assert torch.equal(got.double(), inputs[0].double()), "a sum of two halves is exact"


@pytest.mark.parametrize("codec", [None, "fp16"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
@pytest.mark.parametrize("reducer", [pc.ring_reduce(op="sum"), pc.all_reduce(op="sum")], ids=repr)
def test_representable_sum_has_no_intermediate_overflow(reducer, dtype, codec):
    largest = torch.finfo(torch.float16 if codec else dtype).max
    inputs = [torch.full((5,), sign * largest, dtype=dtype) for sign in (1, 1, -1, -1)]
    assert (
        simulate_consensus(reducer if codec is None else pc.chain(pc.compress(codec), reducer), inputs).tolist()
        == [0.0] * 5
    )


@every_mean
def test_fp16_mean_neither_underflows_small_values_nor_overflows_large_ones(mean):
    # Dividing before the sum underflows, dividing after it overflows: pytorch#57410, #78774.
    inputs = [torch.tensor([4e4, 1e-7], dtype=torch.float16)] * 8
    got = simulate_consensus(mean, inputs)
    assert oracle.complaint(got, oracle.expected([oracle.mean()], inputs)[0][0]) is None
    assert got[1] > 0


@every_mean
@pytest.mark.parametrize(
    ("numbers", "dtype", "right"),
    [
        ((120, 100), torch.int8, 110),
        ((127, 127, 127), torch.int8, 127),
        ((-128, -128), torch.int8, -128),
        ((-128, 127), torch.int8, 0),  # -0.5
        ((200, 100), torch.uint8, 150),
        ((255, 255, 255, 255, 255), torch.uint8, 255),
        ((1, 2), torch.int32, 2),
        ((2, 3), torch.int32, 2),
        ((-1, -2), torch.int32, -2),
        ((-2, -3), torch.int32, -2),
        ((1, 1, 0), torch.int16, 1),
        ((-1, -1, 0), torch.int16, -1),
        ((2**31 - 1, 2**31 - 1, 2**31 - 2), torch.int32, 2**31 - 1),
        ((2**53 + 1, 2**53 + 1), torch.int64, 2**53 + 1),
        ((2**61, 2**61, 2**61), torch.int64, 2**61),  # the documented limit: the sum must fit int64
        ((2**63 - 1, -(2**63)), torch.int64, 0),  # -0.5
    ],
    ids=str,
)
def test_integer_means_are_exact_and_round_halves_to_even(mean, numbers, dtype, right, as_adapter):
    # int8 sums wrap in nccl#422, horovod#3661.
    assert (
        simulate_consensus(mean, [torch.tensor([number] * 3, dtype=dtype) for number in numbers]).tolist()
        == [right] * 3
    )


@every_mean
def test_nan_and_inf_propagate_to_the_mean(mean):
    inputs = [torch.tensor([1.0, 1.0, 1.0, 1.0]), torch.tensor([float("nan"), float("inf"), float("-inf"), 3.0])] * 2
    got = simulate_consensus(mean, inputs)
    assert got[0].isnan()
    assert got[1:].tolist() == [float("inf"), float("-inf"), 2.0]


@every_mean
@pytest.mark.parametrize(("numel", "n"), [(7, 2), (8, 3), (1, 5), (1, 8), (9, 8), (1000, 3), (10007, 4)])
def test_mean_is_correct_if_numel_is_not_divisible_by_the_world_size(mean, numel, n):
    # DeepSpeed PR 5056, #4386.
    inputs = [torch.linspace(rank, rank + 1, numel) for rank in range(n)]
    assert oracle.complaint(simulate_consensus(mean, inputs), oracle.expected([oracle.mean()], inputs)[0][0]) is None


@pytest.mark.parametrize("dtype", [torch.bool, torch.uint64])
def test_dtype_that_cannot_be_averaged_raises_and_names_the_leaf(dtype):
    inputs = [{"fine": torch.ones(2), "flags": torch.zeros(2, dtype=dtype)}] * 2
    for pipeline in (*MEANS, pc.chain(pc.bucketize(), pc.ring_reduce()), pc.gather_avg()):
        with pytest.raises(pc.PipelineError, match=all_of("'flags'", str(dtype))):
            pc.simulate(pipeline, inputs)


def test_gather_avg_returns_the_input_unchanged_on_non_root_ranks(as_adapter):
    inputs = [make("mixed", rank) for rank in range(4)]
    for pipeline in (pc.gather_avg(root=2), pc.chain(pc.bucketize(64), pc.compress("bf16"), pc.gather_avg(root=2))):
        results = pc.simulate(pipeline, inputs).trees
        assert [oracle.same_bits(a, b) for a, b in zip(inputs, results, strict=True)] == [True, True, False, True]


# 5. Independence of bucketing ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("codec", "n"), [(None, 5), ("bf16", 3), ("fp16", 2)])
@pytest.mark.parametrize("reducer", [pc.all_to_all_avg(), pc.all_gather_avg()], ids=repr)
def test_law_5_results_are_bitwise_independent_of_bucketing(reducer, codec, n):
    inside = reducer if codec is None else pc.chain(pc.compress(codec), reducer)
    orders = itertools.cycle(("reverse", "forward"))
    buckets = [pc.bucketize(cap, order=order) for cap, order in zip((1, 10, 64, 500, "25MiB"), orders, strict=False)]
    around = [pc.chain(bucket, inside) for bucket in buckets]
    around.append(reducer if codec is None else pc.chain(pc.compress(codec), pc.bucketize(100), reducer))
    complaints = []
    for tree in ("mixed", "strided", "complex", "narrow"):
        inputs = [make(tree, rank) for rank in range(n)]
        alone = pc.simulate(inside, inputs).trees[0]
        complaints.extend(
            f"{pipeline!r} differs on tree {tree!r}"
            for pipeline in around
            if not oracle.same_bits(alone, pc.simulate(pipeline, inputs).trees[0])
        )
    assert_no_complaints(complaints)


# 8. Exact counts ----------------------------------------------------------------------------------------------------


@WIRES
@SIZES
def test_law_8_gather_and_broadcast_report_exact_byte_counts(codec, dtype, width, numel, n):
    size = numel * width
    gathered = simulate_on_ones(pc.all_gather_avg(), codec, numel, n, dtype)
    assert (gathered.bytes, gathered.messages, gathered.rounds) == ([(n - 1) * size] * n, [n - 1] * n, [1] * n)
    at_root = simulate_on_ones(pc.gather_avg(root=1), codec, numel, n, dtype)
    assert at_root.bytes == [0 if rank == 1 else size for rank in range(n)]
    assert at_root.messages == [0 if rank == 1 else 1 for rank in range(n)]
    spread = simulate_on_ones(pc.broadcast(root=1), codec, numel, n, dtype)
    assert sum(spread.bytes) == (n - 1) * size
    assert sum(spread.messages) == n - 1
    assert spread.rounds == [(n - 1).bit_length()] * n


@SIZES
def test_law_8_native_all_reduce_reports_the_byte_count_of_a_ring_all_reduce(numel, n):
    sent = simulate_on_ones(pc.all_reduce(), None, numel, n, torch.float32)
    assert sum(sent.bytes) == 2 * (n - 1) * numel * 4
    half = simulate_on_ones(pc.all_reduce(), "bf16", numel, n, torch.float32)
    assert [2 * each for each in half.bytes] == sent.bytes


@every_pipeline
def test_law_8_local_stages_and_world_size_one_send_nothing(row: Row):
    for one in runs(row):
        sent = one.result
        if one.n == 1 or not row.pipeline.communicates or row.pipeline.quiet(one.step):
            nothing = [0] * one.n
            assert (sent.bytes, sent.messages, sent.rounds) == (nothing, nothing, nothing), f"{one}"
            assert sent.agreement_bytes == nothing, f"{one}"
        else:
            assert sent.agreement_bytes[0] > 0, f"{one}"


@pytest.mark.parametrize(
    "pipeline",
    [
        *MEANS,
        pc.gather_avg(),
        pc.broadcast(),
        pc.chain(pc.bucketize(64), pc.compress("bf16"), pc.ring_reduce()),
        pc.chain(pc.compress("fp16"), pc.all_gather_avg()),
    ],
    ids=repr,
)
@pytest.mark.parametrize("tree", TREES)
def test_world_size_one_returns_the_input_unchanged(pipeline, tree, as_adapter):
    # A rank that sends to itself crashes in pytorch#106164; compression that cannot help, horovod#578.
    inputs = [make(tree, 0)]
    assert oracle.same_bits(pc.simulate(pipeline, inputs).trees[0], inputs[0])


# 10. Determinism ----------------------------------------------------------------------------------------------------


@every_pipeline
def test_law_10_repeated_runs_are_bitwise_identical(row: Row):
    complaints = []
    for one in runs(row):
        if one.n != 3:
            continue
        states = run(row, one.tree, one.n).result.states if one.step else row.begin(one.inputs)
        again = row.simulate(one.inputs, states)
        if not all(oracle.same_bits(a, b) for a, b in zip(one.result.trees, again.trees, strict=True)):
            complaints.append(f"{one}: other bits")
        complaints.extend(
            f"{one}: other {count}"
            for count in ("bytes", "messages", "rounds", "agreement_bytes")
            if getattr(one.result, count) != getattr(again, count)
        )
    assert_no_complaints(complaints)
