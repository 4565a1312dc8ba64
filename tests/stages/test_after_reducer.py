"""Test stateful stages that are placed after the reducer, as in ``optax.chain``."""

import pickle

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from ptcollect.testing import check_pipeline
from tests.support.custom_stages import lion
from tests.support.ranks import on_ranks

MOMENTUM = pc.chain(pc.bucketize(), pc.average(), pc.momentum(0.5))


def draw(step, size):
    return [{"w": torch.randn(9, generator=torch.Generator().manual_seed(10 * step + rank))} for rank in range(size)]


def average(trees):
    return torch.stack([tree["w"] for tree in trees]).double().mean(0)


def test_stages_after_the_reducer_apply_in_order_to_the_mean():
    pipeline = pc.chain(MOMENTUM, pc.scale(lambda step: 1.0 + step), pc.clip_by_value(0.5), pc.momentum(0.25))
    states, first, second = None, 0, 0
    for step in range(4):
        run = pc.simulate(pipeline, draw(step, 3), states)
        states = run.states
        first = 0.5 * first + 0.5 * average(draw(step, 3))
        second = 0.25 * second + 0.75 * (first * (1 + step)).clamp(-0.5, 0.5)
        torch.testing.assert_close(run.trees[2]["w"], second.float())


@pytest.mark.parametrize("size", [2, 5])
def test_momentum_after_the_reducer_is_preserved_on_all_ranks_when_the_world_size_changes(size):
    states = pc.reshard(MOMENTUM, pc.simulate(MOMENTUM, draw(0, 3)).states, size)
    expected = 0.25 * average(draw(0, 3)) + 0.5 * average(draw(1, size))
    for tree in pc.simulate(MOMENTUM, draw(1, size), states).trees:
        torch.testing.assert_close(tree["w"], expected.float())


@pytest.mark.parametrize("stage", [pc.momentum(), pc.skip_nonfinite(), lion()], ids=repr)
def test_stage_after_the_reducer_passes_check_pipeline(stage):
    check_pipeline(pc.chain(pc.error_feedback(), pc.compress("int8"), pc.average(), stage))


def test_pipeline_with_a_trailing_stage_round_trips_through_repr_and_pickle():
    assert repr(MOMENTUM) == "chain(bucketize(), average(), momentum(0.5))"
    assert pc.parse(repr(MOMENTUM)) == pickle.loads(pickle.dumps(MOMENTUM)) == MOMENTUM


def test_trailing_non_consensus_stage_makes_the_pipeline_non_consensus():
    class personal(lion):
        consensus = False

    assert MOMENTUM.consensus
    assert not pc.chain(MOMENTUM, personal(), pc.scale(2.0)).consensus


@pytest.mark.parametrize(
    "stage", [pc.compress("bf16"), pc.error_feedback(), pc.low_rank(), pc.diloco(2), pc.local_sgd(2)], ids=repr
)
def test_communication_stage_after_the_last_reducer_raises(stage):
    with pytest.raises(pc.PipelineError, match="no reducer after it"):
        pc.chain(pc.average(), stage)


@pytest.mark.parametrize("stage", [pc.momentum(), lion()], ids=repr)
@pytest.mark.parametrize("before", [pc.recipes.diloco(2), pc.recipes.local_sgd(2), pc.gossip_avg()], ids=repr)
def test_trailing_gradient_stage_after_parameter_averaging_raises(before, stage):
    with pytest.raises(pc.PipelineError, match="no reducer after it"):
        pc.chain(before, stage)


def test_error_for_trailing_error_feedback_suggests_the_right_order_and_a_codec():
    with pytest.raises(pc.PipelineError, match=r'write chain\(error_feedback\(\), compress\("int8"\), average\(\)\)$'):
        pc.chain(pc.average(), pc.error_feedback())


@on_ranks(2, text=("dense", "int8"))
def test_scale_schedule_after_the_reducer_works_under_fsdp(rank, n, text):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    fully_shard(model[0], mesh=init_device_mesh("cpu", (n,)))  # FSDP does not manage the second layer
    pc.attach(pc.chain(pc.parse(text), pc.scale(lambda step: step + 1.0)), model)
    for step in range(3):
        model.zero_grad()
        sum(layer(torch.ones(1, 2)).sum() for layer in model).mul(1 + 2 * rank).backward()
        for grad in (model[0].bias.grad.full_tensor(), model[1].bias.grad):
            torch.testing.assert_close(grad, torch.full((2,), 2.0 * (step + 1)))


def test_trailing_momentum_without_any_reducer_raises():
    with pytest.raises(pc.PipelineError, match="has no reducer, so it cannot run on a tree"):
        pc.chain(pc.scale(2.0), pc.momentum())(draw(0, 1)[0])


@on_ranks(2)
def test_stateful_stage_after_the_reducer_raises_under_fsdp(rank, n):
    model = fully_shard(nn.Linear(2, 2), mesh=init_device_mesh("cpu", (n,)))
    with pytest.raises(pc.PipelineError, match=r"lion\(\) cannot run between shards: a stage after the reducer"):
        pc.attach(pc.chain(pc.average(), lion()), model)


@pytest.mark.parametrize("function", [lambda tree: tree["w"], lambda step: None, lambda step: float("nan")])
def test_a_schedule_must_return_a_number(function):
    with pytest.raises((ValueError, pc.PipelineError), match=r"finite number; .* stateless\(f\)"):
        pc.simulate(pc.scale(function), draw(0, 2))
