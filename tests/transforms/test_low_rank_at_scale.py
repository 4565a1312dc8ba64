"""Test `low_rank` on stacked expert weights, on sharded DTensors and under autocast."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

import ptcollect as pc
from tests.support.ranks import on_ranks

POWER_SGD = pc.chain(pc.error_feedback(), pc.low_rank(2), pc.ring_reduce())


def draw(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def test_stacked_expert_weights_are_factorized_separately_per_expert():
    trees = [{"w": draw(rank, 3, 64, 80)} for rank in range(2)]
    basis = POWER_SGD.init(trees[0])["low_rank"]["basis"]["w"].double()
    run = pc.simulate(POWER_SGD, trees)
    assert run.bytes == [4 * 3 * (64 + 80) * 2] * 2
    for expert, mean in enumerate((trees[0]["w"].double() + trees[1]["w"]) / 2):
        p, own = torch.linalg.qr(mean @ basis[expert]).Q, trees[1]["w"][expert].double()
        torch.testing.assert_close(run.trees[0]["w"][expert], (p @ p.T @ mean).float())
        torch.testing.assert_close(
            run.states[1]["error_feedback"]["residual"]["w"][expert], (own - p @ p.T @ own).float()
        )


@pytest.mark.parametrize(("experts", "old_basis"), [(3, {"w": torch.ones(64 * 64, 2)}), (1, {})])
def test_legacy_state_of_stacked_experts_loads_and_keeps_its_residual(experts, old_basis):
    trees = [{"w": draw(rank, experts, 64, 64)} for rank in range(2)]
    new = [{**POWER_SGD.init(tree), "error_feedback": {"residual": {"w": tree["w"].flip(1)}}} for tree in trees]
    old = [{**state, "low_rank": {**state["low_rank"], "basis": old_basis}} for state in new]
    torch.testing.assert_close(pc.simulate(POWER_SGD, trees, old).trees, pc.simulate(POWER_SGD, trees, new).trees)


@on_ranks(2)
def test_orthonormal_updates_reject_sharded_matrices_but_accept_sharded_experts(rank, n):
    mesh, alone, dion = init_device_mesh("cpu", (n,)), dist.new_subgroups(1)[0], pc.recipes.dion(4)
    matrix, experts = ({"w": distribute_tensor(x, mesh, [Shard(0)])} for x in (draw(0, 8, 8), draw(0, 4, 64, 64)))
    with pytest.raises(pc.PipelineError, match=r"leaf 'w' is sharded.*use low_rank\(4\)"):
        dion.update(matrix, dion.init(matrix), group=alone)
    update = dion.update(experts, dion.init(experts), group=alone)[0]["w"].to_local()
    torch.testing.assert_close(update.square().sum((1, 2)), torch.full((2,), 4.0))


def test_autocast_does_not_lower_the_precision():
    trees = [{"w": draw(rank, 20, 30)} for rank in range(2)]
    with torch.autocast("cpu"):
        inside = pc.simulate(POWER_SGD, trees).trees
    torch.testing.assert_close(inside, pc.simulate(POWER_SGD, trees).trees, rtol=0, atol=0)
