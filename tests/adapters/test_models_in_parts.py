"""Models of which ranks hold different parts: experts of their own, shards along a mesh dim."""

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


def with_experts(rank: int, count: int) -> dict[str, Tensor]:
    """A router that all ranks have, and experts by their global number, other ones on every rank."""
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
def test_leaves_that_are_not_sent_need_not_match(sync: pc.Pipeline, counts: tuple[int, ...]):
    # Experts by global number, or more of them on one rank than on another: fastmoe#148.
    trees = [with_experts(rank, count) for rank, count in enumerate(counts)]
    run = pc.simulate(sync, trees)
    for tree, after in zip(trees, run.trees, strict=True):
        assert torch.equal(after["router"], torch.full((4,), (len(counts) - 1) / 2))
        assert after.keys() == tree.keys()
        assert all(torch.equal(after[path], leaf) for path, leaf in tree.items() if path != "router")


def test_a_missing_gradient_of_an_expert_is_nobody_elses_business():
    trees = [{"experts": {"0": torch.ones(2)}, "router": None}, {"experts": {"0": None}, "router": torch.ones(2)}]
    for missing in ("zeros", "error"):
        mine = trees if missing == "zeros" else [{**tree, "router": torch.ones(2)} for tree in trees]
        run = pc.simulate(EXPERTS, mine, missing=missing)
        assert run.trees[1]["experts"]["0"] is None
        assert run.trees[0]["experts"]["0"].tolist() == [1.0, 1.0]
        assert (
            run.trees[0]["router"].tolist() == run.trees[1]["router"].tolist() == [0.5 + 0.5 * (missing == "error")] * 2
        )


def test_diloco_lets_every_rank_keep_experts_of_its_own():
    sync = pc.chain(pc.diloco(1, outer=pc.sgd(0.5)), EXPERTS)
    starts = [{**with_experts(rank, 2 + rank), "router": torch.zeros(4)} for rank in range(2)]
    run = pc.simulate(
        sync, [{p: x + 1 + r for p, x in t.items()} for r, t in enumerate(starts)], list(map(sync.init, starts))
    )
    for rank, start in enumerate(starts):
        moved = {path: 1.5 if path == "router" else 1.0 + rank for path in start}
        assert all(torch.equal(run.trees[rank][path], leaf + 0.5 * moved[path]) for path, leaf in start.items())


def test_what_is_sent_is_still_checked():
    later = pc.partition({"experts.*": pc.piecewise({0: pc.chain(), 1: RING}), "*": RING})
    states = pc.simulate(later, [with_experts(0, 1), with_experts(1, 1)]).states
    for sync, trees, now in (
        (EXPERTS, [{"router": torch.ones(1)}, {"router": torch.ones(2)}], None),
        (EXPERTS, [{"router": torch.ones(1)}, {"rooter": torch.ones(1)}], None),
        (later, [with_experts(0, 1), with_experts(1, 1)], states),
        (pc.chain(pc.streaming_diloco(2, fragments=2), EXPERTS), [with_experts(0, 1), with_experts(1, 1)], None),
    ):
        with pytest.raises(pc.TreeMismatchError, match=r"leaf '.*every rank must pass the same"):
            pc.simulate(sync, trees, now)


MESH = {"replicate": 2, "shard": 3}


@pytest.mark.parametrize(
    "sync", [pc.ring_reduce(axis="replicate"), pc.chain(pc.bucketize(8), pc.all_gather_avg(axis="replicate"))]
)
def test_shards_differ_along_a_dim_along_which_nothing_is_sent(sync: pc.Pipeline):
    sizes = (4, 3, 0)
    trees = [{"a": torch.full((sizes[r % 3],), float(r)), "b": torch.full((2,), float(r))} for r in range(6)]
    run = pc.simulate(sync, trees, axes=MESH)
    for rank, tree in enumerate(run.trees):
        mean = (rank % 3 + rank % 3 + 3) / 2
        assert tree["a"].tolist() == [mean] * sizes[rank % 3]
        assert tree["b"].tolist() == [mean] * 2
    for odd in range(6):  # whoever it is, every rank hears of it
        other = [{**tree, "b": torch.ones(3)} if r == odd else tree for r, tree in enumerate(trees)]
        with pytest.raises(pc.TreeMismatchError, match=rf"leaf 'b': .*rank {odd} has .*the same shapes"):
            pc.simulate(sync, other, axes=MESH)
    with pytest.raises(pc.TreeMismatchError, match="leaf 'a': rank 0 has"):
        pc.simulate(pc.ring_reduce(axis="shard"), trees, axes=MESH)


# The norm of the whole ----------------------------------------------------------------------------------------------

CLIP = pc.clip_by_global_norm(1.0)


def clipped(whole: dict[str, Tensor], limit: float = 1.0) -> dict[str, Tensor]:
    """One process that has the whole model, in float64."""
    norm = sum(float(leaf.double().square().sum()) for leaf in whole.values()) ** 0.5
    return {path: leaf.double() * min(1.0, limit / norm) for path, leaf in whole.items()}


def random_leaf(seed: int, size: int = 4) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def close(tree: dict[str, Tensor], wanted: dict[str, Tensor]) -> None:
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
def test_replicas_are_clipped_alike_beside_experts_of_ones_own(sync: pc.Pipeline, counts: tuple[int, ...]):
    # The norm of each rank's own tree drives the replicated weights apart.
    trees = [
        {"router": random_leaf(r)} | {f"experts.{9 * r + i}": random_leaf(99 + 9 * r + i) for i in range(count)}
        for r, count in enumerate(counts)
    ]
    run = pc.simulate(sync, trees)
    mean = torch.stack([tree["router"].double() for tree in trees]).mean(0)
    wanted = clipped({path: leaf for tree in trees for path, leaf in tree.items()} | {"router": mean})
    for tree in run.trees:
        close(tree, wanted)
        assert torch.equal(tree["router"], run.trees[0]["router"])


@pytest.mark.parametrize("shards", [1, 2, 3, 5])
@pytest.mark.parametrize(
    "sync", [pc.clip_by_global_norm(1.0, axis="shard"), pc.clip_by_global_norm(1.0, axis="shard", parts="w*")]
)
def test_shards_are_clipped_by_the_norm_of_the_whole(sync: pc.Pipeline, shards: int):
    # Each rank's norm of its own shards: torchtitan#766, pytorch#170862.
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
    wanted = clipped(whole)
    for rank, tree in enumerate(run.trees):
        mine = {
            p: torch.tensor_split(leaf, shards)[rank % shards] if p[0] == "w" else leaf for p, leaf in wanted.items()
        }
        close(tree, mine)


def test_experts_with_replicas_of_their_own():
    # Experts are averaged along one dim, the rest of the model along both.
    every = pc.chain(pc.ring_reduce(axis="copy"), pc.ring_reduce(axis="expert"))
    sync = pc.chain(pc.partition({"experts.*": pc.ring_reduce(axis="copy"), "*": every}), CLIP)
    trees = [{"router": random_leaf(r), "experts.w": random_leaf(10 + r)} for r in range(4)]
    run = pc.simulate(sync, trees, axes={"copy": 2, "expert": 2})
    wanted = clipped(
        {
            "router": sum(tree["router"].double() for tree in trees) / 4,
            **{str(e): (trees[e]["experts.w"].double() + trees[e + 2]["experts.w"]) / 2 for e in range(2)},
        }
    )
    for rank, tree in enumerate(run.trees):
        close(tree, {"router": wanted["router"], "experts.w": wanted[str(rank % 2)]})


@on_ranks(4)
def test_stages_of_a_model_of_which_one_is_cut_up_once_more(rank: int, n: int):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("pipe", "tensor"))
    whole = {"first": random_leaf(1), "norm": random_leaf(2), "last": random_leaf(3)}
    mine = {"first": distribute_tensor(whole["first"], mesh["tensor"], [Shard(0)]), "norm": whole["norm"]}
    out = pc.clip_by_global_norm(1.0, axis="pipe")(mine if rank < 2 else {"last": whole["last"]}, group=mesh)
    close({path: leaf.full_tensor() if path == "first" else leaf for path, leaf in out.items()}, clipped(whole))


def test_before_a_reducer_it_is_the_norm_of_ones_own_gradient():
    trees = [{"a": torch.tensor([3.0, 4.0])}, {"a": torch.tensor([0.0, 0.5])}]
    run = pc.simulate(pc.chain(CLIP, RING, CLIP), trees)
    close(run.trees[1], {"a": torch.tensor([0.3, 0.65]).double()})
    assert run.bytes == pc.simulate(RING, trees).bytes
    assert run.agreement_bytes == pc.simulate(RING, trees).agreement_bytes


@pytest.mark.parametrize("odd", [float("inf"), float("nan")])
def test_a_norm_that_is_not_finite_does_what_it_does_in_torch(odd: float):
    tree = {"a": torch.tensor([odd, 1.0]), "b": torch.tensor([-2.0])}
    params = [torch.nn.Parameter(torch.zeros_like(leaf)) for leaf in tree.values()]
    for p, leaf in zip(params, tree.values(), strict=True):
        p.grad = leaf.clone()
    torch.nn.utils.clip_grad_norm_(params, 1.0)
    for p, leaf in zip(params, CLIP(tree).values(), strict=True):
        torch.testing.assert_close(leaf, p.grad, rtol=0, atol=0, equal_nan=True)


def test_what_is_not_finite_somewhere_is_so_everywhere():
    trees = [{"experts.0": torch.tensor([float("nan")]), "router": torch.ones(2)}, {"router": torch.ones(2)}]
    assert all(tree["router"].isnan().all() for tree in pc.simulate(pc.chain(EXPERTS, CLIP), trees).trees)


def test_a_plan_of_it():
    tree = {"router": torch.empty(8), "experts.w": torch.empty(8)}
    planned = pc.plan(pc.chain(EXPERTS, CLIP), tree, world=1024, link=pc.Link(latency="50us", bandwidth="1Gbit/s"))
    assert "clip_by_global_norm" in planned.stages


@pytest.mark.parametrize(
    ("build", "error", "message"),
    [
        (lambda: pc.clip_by_global_norm(1.0, axis=0), TypeError, r"axis=.*expected text"),  # type: ignore[arg-type]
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
def test_bad_options_of_clipping(build, error, message):
    with pytest.raises(error, match=message):
        build()
