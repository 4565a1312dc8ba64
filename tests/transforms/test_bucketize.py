"""Test `bucketize`: which leaves share a bucket, and that other stages still see individual leaves."""

from typing import Any

import pytest
import torch

import ptcollect as pc
from tests.stages.sample_stages import RING, momentum
from tests.support import oracle
from tests.support.tables import make, unchanged

GATHER = pc.all_gather_avg()


def test_bucketize_packs_and_unpacks_without_communication():
    tree = make("mixed", 0)
    for cap in (1, 16, 64, "25MiB"):
        buckets, undo = pc.bucketize(cap).pack(tree)
        assert all(bucket.ndim == 1 for bucket in buckets.values())
        assert oracle.same_bits(undo(buckets), tree)
        doubled = undo({name: 2 * bucket for name, bucket in buckets.items()})
        assert oracle.same_bits(doubled, pc.scale(2.0)(tree))
    with pytest.raises(ValueError, match="not the buckets"):
        undo({name: bucket[1:] for name, bucket in buckets.items()})


@pytest.mark.parametrize(
    ("sizes", "cap", "expected"),
    [([3, 3], 4, [3, 3]), ([10], 4, [10]), ([5, 5, 5], 8, [5, 5, 5]), ([8, 1], 4, [1, 8]), ([1, 1, 1, 1], 2, [2, 2])],
)
def test_every_leaf_is_in_exactly_one_bucket(sizes, cap, expected):
    # A tensor that did not fit the remaining room was never reduced, silently (torchft).
    tree = [torch.full((size,), float(i)) for i, size in enumerate(sizes)]
    buckets, undo = pc.bucketize(4 * cap).pack(tree)
    assert sorted(bucket.numel() for bucket in buckets.values()) == sorted(expected)
    assert oracle.same_bits(undo(buckets), tree)
    mixed = [*tree, torch.ones(3, dtype=torch.float64), torch.ones(5, dtype=torch.bfloat16)]
    buckets, undo = pc.bucketize(4 * cap).pack(mixed)
    assert sum(bucket.numel() for bucket in buckets.values()) == sum(sizes) + 8
    assert oracle.same_bits(undo(buckets), mixed)


@pytest.mark.parametrize(("order", "expected"), [("forward", [0, 1]), ("reverse", [1, 0])])
def test_order_option_sets_the_leaf_order_within_a_bucket(order, expected):
    buckets, _ = pc.bucketize(order=order).pack({"a": torch.zeros(1), "b": torch.ones(1)})
    assert buckets["bucket0"].tolist() == expected


def test_first_and_last_device_buckets_of_a_deep_model_are_small():
    buckets, streamed = pc.bucketize("16KiB", device_cap="16KiB"), frozenset({(None, "cpu")})
    tree = {f"layers.{index}": torch.zeros(256) for index in range(40)}
    plan = buckets.plan(tree, None, streamed)
    assert sorted((bucket.paths[-1], len(bucket.paths)) for bucket in plan) == [
        ("layers.0", 4),
        ("layers.20", 16),
        ("layers.36", 4),
        ("layers.4", 16),
    ]
    for bucket in plan:  # during backward, the reducer gets one at a time
        assert buckets.plan({path: tree[path] for path in tree if path in bucket.paths}, None, streamed) == (bucket,)
    assert [len(bucket.paths) for bucket in buckets.plan(tree)] == [16, 16, 8]


def test_law_8_buckets_send_the_same_bytes_in_fewer_messages():
    inputs = [[torch.ones(8) for _ in range(10)]] * 4
    leaf_by_leaf = pc.simulate(pc.ring_reduce(), inputs)
    for cap, buckets in ((1, 10), (32, 10), (64, 5), (128, 3), ("1MiB", 1)):
        bucketed = pc.simulate(pc.chain(pc.bucketize(cap), pc.ring_reduce()), inputs)
        assert bucketed.bytes == leaf_by_leaf.bytes
        assert bucketed.messages == [6 * buckets] * 4
        assert bucketed.rounds == [6 * buckets] * 4


def test_stage_after_a_bucketized_reducer_sees_the_whole_tree():
    seen = []

    def look(tree: Any) -> Any:
        seen.append(tree)
        return tree

    inputs = [make("mixed", rank) for rank in range(2)]
    pipeline = pc.chain(pc.bucketize(16), pc.compress("bf16"), RING, pc.stateless(look))
    pc.simulate(pipeline, inputs)
    assert [oracle.structure(tree) for tree in seen] == [oracle.structure(tree) for tree in inputs]


@pytest.mark.parametrize(
    "stages",
    [
        (pc.clip_by_global_norm(1.0), GATHER),
        (pc.compress("bf16"), pc.scale(2.0), GATHER),
        (pc.stateless(unchanged), GATHER),
        (momentum(), GATHER),
        (pc.skip_nonfinite(), pc.error_feedback(), pc.compress("bf16"), GATHER),
        (pc.error_feedback(), pc.low_rank(1), GATHER),
        (pc.partition({"*1*": pc.chain(pc.compress("bf16"), GATHER), "*": GATHER}),),
        (pc.chain(GATHER, pc.clip_by_value(1.0)),),
    ],
    ids=repr,
)
def test_bucketize_around_other_stages_keeps_results_and_sends_fewer_messages(stages):
    torch.manual_seed(1)
    inputs = [
        {f"{i}": torch.randn(5 + i, 3, generator=torch.manual_seed(10 * rank + i)) for i in range(8)}
        for rank in range(3)
    ]
    alone, packed = pc.simulate(pc.chain(*stages), inputs), pc.simulate(pc.bucketize()(pc.chain(*stages)), inputs)
    for _ in range(2):
        assert all(oracle.same_bits(a, b) for a, b in zip(alone.trees, packed.trees, strict=True))
        assert packed.messages[0] < alone.messages[0]
        alone = pc.simulate(pc.chain(*stages), inputs, alone.states)
        packed = pc.simulate(pc.bucketize()(pc.chain(*stages)), inputs, packed.states)
