"""Tests of models whose ranks hold different parameters: rank-local experts, or shards along a mesh dim."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

import ptcollect as pc
from tests.support.ranks import on_ranks

RING = pc.ring_reduce()
EXPERTS = pc.partition({"experts.*": pc.chain(), "*": RING})


def build_expert_tree(rank: int, count: int) -> dict[str, Tensor]:
    """Return a tree with a router, which all ranks have, and `count` rank-local experts named by global index."""
    experts = {f"experts.{2 * rank + i}.w": torch.full((3 + i,), 10.0 * rank + i) for i in range(count)}
    return {"router": torch.full((4,), float(rank)), **experts}


@pytest.mark.parametrize(
    "sync",
    [
        EXPERTS,
        pc.chain(pc.bucketize(), EXPERTS),
        pc.chain(pc.skip_nonfinite(), EXPERTS),
        pc.chain(pc.error_feedback(), pc.compress("bf16"), EXPERTS),
        pc.partition({"experts.*": pc.scale(1.0), "*": pc.chain(pc.error_feedback(), pc.low_rank(1), RING)}),
        pc.partition({"router": pc.piecewise({0: RING}), "*": pc.piecewise({0: pc.chain(), 5: RING})}),
        pc.chain(pc.local_sgd(1), EXPERTS),
    ],
    ids=repr,
)
@pytest.mark.parametrize("counts", [(2, 3), (1, 0, 4)], ids=str)
def test_unsynchronized_experts_may_differ_in_name_and_number_across_ranks(sync: pc.Pipeline, counts: tuple[int, ...]):
    # Experts by global number, or more of them on one rank than on another: fastmoe#148.
    trees = [build_expert_tree(rank, count) for rank, count in enumerate(counts)]
    run = pc.simulate(sync, trees)
    for tree, after in zip(trees, run.trees, strict=True):
        assert torch.equal(after["router"], torch.full((4,), (len(counts) - 1) / 2))
        assert after.keys() == tree.keys()
        assert all(torch.equal(after[path], leaf) for path, leaf in tree.items() if path != "router")


def test_missing_gradient_of_a_local_expert_does_not_affect_other_ranks():
    trees = [{"experts": {"0": torch.ones(2)}, "router": None}, {"experts": {"0": None}, "router": torch.ones(2)}]
    for missing in ("zeros", "error"):
        inputs = trees if missing == "zeros" else [{**tree, "router": torch.ones(2)} for tree in trees]
        run = pc.simulate(EXPERTS, inputs, missing=missing)
        assert run.trees[1]["experts"]["0"] is None
        assert run.trees[0]["experts"]["0"].tolist() == [1.0, 1.0]
        assert (
            run.trees[0]["router"].tolist() == run.trees[1]["router"].tolist() == [0.5 + 0.5 * (missing == "error")] * 2
        )


def test_diloco_does_not_average_rank_local_experts():
    sync = pc.chain(pc.diloco(1, outer=pc.sgd(0.5)), EXPERTS)
    starts = [{**build_expert_tree(rank, 2 + rank), "router": torch.zeros(4)} for rank in range(2)]
    run = pc.simulate(
        sync, [{p: x + 1 + r for p, x in t.items()} for r, t in enumerate(starts)], list(map(sync.init, starts))
    )
    for rank, start in enumerate(starts):
        updates = {path: 1.5 if path == "router" else 1.0 + rank for path in start}
        assert all(torch.equal(run.trees[rank][path], leaf + 0.5 * updates[path]) for path, leaf in start.items())


@pytest.mark.filterwarnings("ignore:partition. the rule .* is never used")  # two of the trees have no experts
def test_mismatch_in_synchronized_leaves_still_raises():
    later = pc.partition({"experts.*": pc.piecewise({0: pc.chain(), 1: RING}), "*": RING})
    states = pc.simulate(later, [build_expert_tree(0, 1), build_expert_tree(1, 1)]).states
    for sync, trees, current_states in (
        (EXPERTS, [{"router": torch.ones(1)}, {"router": torch.ones(2)}], None),
        (EXPERTS, [{"router": torch.ones(1)}, {"rooter": torch.ones(1)}], None),
        (later, [build_expert_tree(0, 1), build_expert_tree(1, 1)], states),
        (
            pc.chain(pc.streaming_diloco(2, fragments=2), EXPERTS),
            [build_expert_tree(0, 1), build_expert_tree(1, 1)],
            None,
        ),
    ):
        with pytest.raises(pc.TreeMismatchError, match=r"leaf '.*every rank must pass the same"):
            pc.simulate(sync, trees, current_states)


MESH = {"replicate": 2, "shard": 3}


@pytest.mark.parametrize(
    "sync", [pc.ring_reduce(axis="replicate"), pc.chain(pc.bucketize(8), pc.all_gather_avg(axis="replicate"))]
)
def test_shapes_may_differ_along_a_mesh_dim_that_is_not_reduced(sync: pc.Pipeline):
    sizes = (4, 3, 0)
    trees = [{"a": torch.full((sizes[r % 3],), float(r)), "b": torch.full((2,), float(r))} for r in range(6)]
    run = pc.simulate(sync, trees, axes=MESH)
    for rank, tree in enumerate(run.trees):
        mean = (rank % 3 + rank % 3 + 3) / 2
        assert tree["a"].tolist() == [mean] * sizes[rank % 3]
        assert tree["b"].tolist() == [mean] * 2
    for odd in range(6):  # a mismatch on any rank is reported on all ranks
        other = [{**tree, "b": torch.ones(3)} if r == odd else tree for r, tree in enumerate(trees)]
        with pytest.raises(pc.TreeMismatchError, match=rf"leaf 'b': .*rank {odd} has .*the same shapes"):
            pc.simulate(sync, other, axes=MESH)
    with pytest.raises(pc.TreeMismatchError, match="leaf 'a': rank 0 has"):
        pc.simulate(pc.ring_reduce(axis="shard"), trees, axes=MESH)


# Clipping by the global norm ----------------------------------------------------------------------------------------

CLIP = pc.clip_by_global_norm(1.0)


def clip_reference(whole: dict[str, Tensor], limit: float = 1.0) -> dict[str, Tensor]:
    """Clip the full model's gradients by their global norm in float64, as a single-process reference."""
    norm = sum(float(leaf.double().square().sum()) for leaf in whole.values()) ** 0.5
    return {path: leaf.double() * min(1.0, limit / norm) for path, leaf in whole.items()}


def random_leaf(seed: int, size: int = 4) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def assert_tree_close(tree: dict[str, Tensor], wanted: dict[str, Tensor]) -> None:
    for path, leaf in tree.items():
        torch.testing.assert_close(leaf.double(), wanted[path], rtol=1e-6, atol=0)


@pytest.mark.parametrize(
    "sync",
    [
        pc.chain(EXPERTS, CLIP),
        pc.chain(pc.bucketize(), EXPERTS, CLIP),
        pc.skip_nonfinite()(pc.chain(EXPERTS, CLIP)),
        pc.chain(EXPERTS, pc.piecewise({0: CLIP, 5: pc.clip_by_global_norm(2.0)})),
        pc.chain(EXPERTS, pc.clip_by_global_norm(1.0, parts="experts.*")),
        pc.chain(EXPERTS, pc.partition({"nothing": RING, "*": pc.clip_by_global_norm(1.0, parts="experts.*")})),
    ],
    ids=repr,
)
@pytest.mark.parametrize("counts", [(2, 3), (1, 0, 4), (0, 2, 1, 1, 3)], ids=str)
def test_global_norm_clipping_includes_the_experts_of_all_ranks(sync: pc.Pipeline, counts: tuple[int, ...]):
    # The norm of each rank's own tree drives the replicated weights apart.
    trees = [
        {"router": random_leaf(r)} | {f"experts.{9 * r + i}": random_leaf(99 + 9 * r + i) for i in range(count)}
        for r, count in enumerate(counts)
    ]
    run = pc.simulate(sync, trees)
    mean = torch.stack([tree["router"].double() for tree in trees]).mean(0)
    wanted = clip_reference({path: leaf for tree in trees for path, leaf in tree.items()} | {"router": mean})
    for tree in run.trees:
        assert_tree_close(tree, wanted)
        assert torch.equal(tree["router"], run.trees[0]["router"])


@pytest.mark.parametrize("shards", [1, 2, 3, 5])
@pytest.mark.parametrize(
    "sync", [pc.clip_by_global_norm(1.0, axis="shard"), pc.clip_by_global_norm(1.0, axis="shard", parts="w*")]
)
def test_shards_are_clipped_by_the_global_norm(sync: pc.Pipeline, shards: int):
    # The norm must not cover only the local shards: torchtitan#766, pytorch#170862.
    whole = {"w": random_leaf(1, 7), "w2": random_leaf(2, 2 * shards)}
    if sync.parts:
        whole["in common"] = random_leaf(3)
    trees = []
    for rank in range(2 * shards):
        parts = {
            path: torch.tensor_split(leaf, shards)[rank % shards] for path, leaf in whole.items() if path[0] == "w"
        }
        trees.append({path: leaf * (0.5 if rank < shards else 1.5) for path, leaf in ({**whole, **parts}).items()})
    run = pc.simulate(pc.chain(pc.ring_reduce(axis="replicate"), sync), trees, axes={"replicate": 2, "shard": shards})
    wanted = clip_reference(whole)
    for rank, tree in enumerate(run.trees):
        local_tree = {
            p: torch.tensor_split(leaf, shards)[rank % shards] if p[0] == "w" else leaf for p, leaf in wanted.items()
        }
        assert_tree_close(tree, local_tree)


def test_replicated_experts_count_once_in_the_global_norm():
    # Experts are averaged along one dim, the rest of the model along both.
    global_mean = pc.chain(pc.ring_reduce(axis="copy"), pc.ring_reduce(axis="expert"))
    sync = pc.chain(pc.partition({"experts.*": pc.ring_reduce(axis="copy"), "*": global_mean}), CLIP)
    trees = [{"router": random_leaf(r), "experts.w": random_leaf(10 + r)} for r in range(4)]
    run = pc.simulate(sync, trees, axes={"copy": 2, "expert": 2})
    wanted = clip_reference(
        {
            "router": sum(tree["router"].double() for tree in trees) / 4,
            **{str(e): (trees[e]["experts.w"].double() + trees[e + 2]["experts.w"]) / 2 for e in range(2)},
        }
    )
    for rank, tree in enumerate(run.trees):
        assert_tree_close(tree, {"router": wanted["router"], "experts.w": wanted[str(rank % 2)]})


@on_ranks(4)
def test_global_norm_spans_pipeline_stages_and_tensor_parallel_shards(rank: int, n: int):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("pipe", "tensor"))
    whole = {"first": random_leaf(1), "norm": random_leaf(2), "last": random_leaf(3)}
    local_tree = {"first": distribute_tensor(whole["first"], mesh["tensor"], [Shard(0)]), "norm": whole["norm"]}
    out = pc.clip_by_global_norm(1.0, axis="pipe")(local_tree if rank < 2 else {"last": whole["last"]}, group=mesh)
    assert_tree_close(
        {path: leaf.full_tensor() if path == "first" else leaf for path, leaf in out.items()}, clip_reference(whole)
    )


def test_clipping_before_a_reducer_uses_the_local_gradient_norm():
    trees = [{"a": torch.tensor([3.0, 4.0])}, {"a": torch.tensor([0.0, 0.5])}]
    run = pc.simulate(pc.chain(CLIP, RING, CLIP), trees)
    assert_tree_close(run.trees[1], {"a": torch.tensor([0.3, 0.65]).double()})
    assert run.bytes == pc.simulate(RING, trees).bytes
    assert run.agreement_bytes == pc.simulate(RING, trees).agreement_bytes


@pytest.mark.parametrize("odd", [float("inf"), float("nan")])
def test_clipping_with_a_nonfinite_norm_matches_torch(odd: float):
    tree = {"a": torch.tensor([odd, 1.0]), "b": torch.tensor([-2.0])}
    params = [torch.nn.Parameter(torch.zeros_like(leaf)) for leaf in tree.values()]
    for p, leaf in zip(params, tree.values(), strict=True):
        p.grad = leaf.clone()
    torch.nn.utils.clip_grad_norm_(params, 1.0)
    for p, leaf in zip(params, CLIP(tree).values(), strict=True):
        torch.testing.assert_close(leaf, p.grad, rtol=0, atol=0, equal_nan=True)


def test_clipping_handles_a_norm_beyond_the_float16_range():
    clipped = pc.clip_by_global_norm(2.0)(torch.full((4,), 40_000.0, dtype=torch.float16))
    assert clipped.tolist() == [1.0] * 4


def test_nan_in_a_local_expert_reaches_all_ranks_through_clipping():
    trees = [{"experts.0": torch.tensor([float("nan")]), "router": torch.ones(2)}, {"router": torch.ones(2)}]
    assert all(tree["router"].isnan().all() for tree in pc.simulate(pc.chain(EXPERTS, CLIP), trees).trees)


def test_plan_includes_the_global_norm_clipping_stage():
    tree = {"router": torch.empty(8), "experts.w": torch.empty(8)}
    planned = pc.plan(pc.chain(EXPERTS, CLIP), tree, world=1024, link=pc.Link(latency="50us", bandwidth="1Gbit/s"))
    assert "clip_by_global_norm" in planned.stages


@pytest.mark.parametrize(
    ("build", "error", "message"),
    [
        (lambda: pc.clip_by_global_norm(1.0, axis=0), TypeError, r"axis=.*expected the name of a mesh dim"),  # type: ignore[arg-type]
        (lambda: pc.clip_by_global_norm(1.0, parts=["a"]), TypeError, r"parts=.*experts\.\*"),  # type: ignore[arg-type]
        (
            lambda: pc.simulate(pc.clip_by_global_norm(1.0, axis="shard"), [torch.ones(1)] * 2),
            pc.PipelineError,
            "no dim 'shard'",
        ),
        (
            lambda: pc.simulate(pc.clip_by_global_norm(1.0, parts="*"), [torch.ones(1)] * 4, axes={"a": 2, "b": 2}),
            pc.PipelineError,
            r"clip_by_global_norm\(axis=\'a\'\)",
        ),
    ],
)
def test_invalid_clipping_options_raise(build, error, message):
    with pytest.raises(error, match=message):
        build()
