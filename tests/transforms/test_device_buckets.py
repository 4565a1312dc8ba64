"""Tests that a plain `bucketize()` and the short names size their buckets by the model on NCCL, and where not."""

from dataclasses import dataclass

import pytest
import torch

import ptcollect as pc
from ptcollect.transforms.bucketize import Bucketize, choose_device_cap

MIB = 1 << 20
SQRT8, PLAIN, SMALL = pc.compress("sqrt8"), pc.bucketize(), pc.bucketize(8 * MIB)
TREE = {f"w{index}": (MIB // 2,) for index in range(96)}  # 192 MiB, so the cap is 96 MiB


def count_rounds(*stages, backend="nccl", tree=TREE):
    return pc.plan(pc.chain(*stages), tree, world=4, link=pc.Link("1gbit"), backend=backend).rounds[0]


@pc.reducer
async def custom_mean(x, comm):
    return await comm.all_reduce(x) / comm.size


@dataclass(frozen=True, repr=False)
class Unchanged(pc.Transform):
    consensus = True

    async def update(self, inner, tree, state, context):
        out, inner_state = await inner.apply(tree, state["inner"], context)
        return out, {"inner": inner_state}


class LeafwiseUnchanged(Unchanged):
    leafwise = True


@pytest.mark.parametrize(("tree_mib", "cap_mib"), [(3, 12), (48, 48), (192, 96), (768, 192), (100_000, 256)])
def test_the_cap_grows_with_the_square_root_of_the_tree_and_counts_16_bit_leaves_as_float32(tree_mib, cap_mib):
    numel = tree_mib * MIB // 4
    assert choose_device_cap([(numel, torch.float32)]) == cap_mib * MIB
    assert choose_device_cap([(numel, torch.bfloat16)]) == cap_mib * MIB // 2


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ((), (pc.shard(), SQRT8, pc.all_to_all_avg())),
        ((), (pc.shard(), SQRT8, pc.ring_reduce())),
        ((), (pc.all_reduce(),)),
        ((), (pc.error_feedback(), pc.compress("int4"), pc.average())),
        ((pc.error_feedback(), pc.compress("bf16")), (pc.ring_reduce(),)),
        ((), (pc.clip_by_global_norm(1.0), pc.scale(2.0), pc.skip_nonfinite(), pc.average())),
        ((), (pc.piecewise({0: pc.ring_reduce(), 9: SQRT8(pc.ring_reduce())}),)),
        ((), (pc.partition({"*": pc.all_to_all_avg()}),)),
    ],
    ids=str,
)
def test_built_in_means_get_large_buckets_on_nccl_only(before, after):
    large = pc.bucketize(device_cap="96MiB")
    rounds = {each: count_rounds(*before, each, *after) for each in (PLAIN, large, SMALL)}
    assert rounds[PLAIN] == rounds[large] == rounds[SMALL] / 12
    assert count_rounds(*before, PLAIN, *after, backend="gloo") == count_rounds(*before, SMALL, *after, backend="gloo")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ((), (pc.compress("topk"), pc.all_to_all_avg())),
        ((pc.compress("topk"),), (pc.all_to_all_avg(),)),
        ((), (pc.compress("sign"), pc.ring_reduce())),
        ((), (pc.compress(lambda step: "sqrt8"), pc.ring_reduce())),
        ((), (SQRT8, pc.all_gather_avg())),
        ((), (pc.capped_avg(),)),
        ((), (custom_mean(),)),
        ((), (Unchanged(), pc.ring_reduce())),
        ((), (pc.partition({"w0": pc.ring_reduce(), "*": pc.compress("topk")(pc.all_to_all_avg())}),)),
    ],
    ids=["topk", "outer topk", "eager codec", "schedule", "gather", "capped", "reducer", "transform", "one branch"],
)
def test_stages_whose_results_or_memory_depend_on_buckets_keep_them(before, after):
    assert count_rounds(*before, PLAIN, *after) == count_rounds(*before, SMALL, *after)


def test_a_leafwise_custom_transform_keeps_the_large_buckets():
    assert count_rounds(PLAIN, LeafwiseUnchanged(), pc.ring_reduce()) == count_rounds(PLAIN, pc.ring_reduce())


@pytest.mark.parametrize(("tree_mib", "cap"), [(192, "96MiB"), (768, "128MiB")])
@pytest.mark.parametrize("name", ["sqrt8", "int8", "fp8"])
def test_short_names_size_their_buckets_by_the_model_up_to_128_mib_on_nccl_only(name, tree_mib, cap):
    tree = {f"w{index}": torch.empty(MIB // 2, device="meta") for index in range(tree_mib // 2)}
    (named,) = (stage for stage in pc.parse(name).all_stages() if isinstance(stage, Bucketize))
    on_nccl = frozenset({(None, "meta")})
    assert named.plan(tree, None, on_nccl) == pc.bucketize(device_cap=cap).plan(tree, None, on_nccl)
    assert named.plan(tree) == pc.bucketize("24MiB").plan(tree)


@pytest.mark.parametrize(("device_cap", "buckets"), [("auto", 2), ("128MiB", 1)])
def test_a_size_in_device_cap_is_obeyed_for_a_small_model(device_cap, buckets):
    tree = {f"w{index}": (MIB // 2,) for index in range(48)}  # 96 MiB, so the automatic cap is 68 MiB
    assert count_rounds(pc.bucketize("24MiB", device_cap=device_cap), pc.all_reduce(), tree=tree) == buckets


def test_another_cap_is_obeyed_on_nccl():
    assert count_rounds(pc.bucketize("16MiB"), pc.all_reduce()) == 12


@pytest.mark.parametrize("reducer", [pc.all_to_all_avg(), pc.ring_reduce(), pc.average()], ids=str)
def test_residuals_from_small_buckets_are_sent_whole_in_large_ones(reducer):
    generator = torch.Generator().manual_seed(0)
    grads = [{name: torch.randn(1_100_001, generator=generator) for name in "ab"} for _ in range(4)]
    old, new = (
        pc.chain(pc.error_feedback(), each, pc.shard(), pc.compress("int4"), reducer) for each in (SMALL, PLAIN)
    )
    first = pc.simulate(old, grads, nodes=2, backend="nccl")
    second = pc.simulate(new, grads, first.states, nodes=2, backend="nccl")
    assert second.rounds[0] < first.rounds[0]
    for name in "ab":
        residual = sum(state["error_feedback"]["residual"][name].double() for state in second.states) / 4
        expected = 2 * sum(each[name].double() for each in grads) / 4
        sent = first.trees[0][name].double() + second.trees[0][name].double()
        torch.testing.assert_close(sent + residual, expected, rtol=0, atol=1e-5)
