"""Test DiLoCo's optimizations for large models: state offloading, cheap local steps and the per-leaf outer step."""

from __future__ import annotations

import optree
import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

import ptcollect as pc
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.torch_internals import build_dtensor_like
from tests.elastic.test_rounds import Alone, step_until_event_count
from tests.support.ranks import on_ranks, run

STREAMING = pc.recipes.streaming_diloco(6, fragments=2, delay=1)


def assert_same_bits(got, expected):
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


@pytest.mark.parametrize("outer", [pc.sgd(0.7), pc.sgd(0.7, momentum=0.5), pc.nesterov()], ids=repr)
@pytest.mark.parametrize("reducer", [pc.ring_reduce(), pc.gossip_avg("ring")], ids=repr)
def test_per_leaf_outer_step_matches_the_whole_tree_step_bitwise(outer, reducer):
    results = []
    for optimizer in (outer, (outer.init, outer.update)):
        pipeline, random = pc.chain(pc.diloco(1, outer=optimizer), reducer), torch.Generator().manual_seed(0)
        trees = [[torch.ones(9), torch.ones(9).bfloat16()]] * 4
        states = [pipeline.init(trees[0])] * 4
        for _ in range(3):
            trees = [[x + torch.randn(9, generator=random).to(x) for x in tree] for tree in trees]
            step = pc.simulate(pipeline, trees, states)
            trees, states = step.trees, step.states
        results.append((trees, states))
    assert_same_bits(*results)


@on_ranks(2)
@pytest.mark.parametrize(
    ("pipeline", "idle"),
    [
        (pc.recipes.muloco(3), [0, 1, 3, 4, 6]),
        (STREAMING, [0, 1, 4]),
        (pc.chain(pc.recipes.diloco(3), pc.scale(0.5)), []),
        (pc.partition({"a": pc.recipes.local_sgd(2), "*": pc.recipes.diloco(3)}), [0, 4, 6]),
    ],
)
def test_fast_path_for_local_steps_matches_full_updates(rank, n, pipeline, idle):
    assert [step for step in range(7) if pipeline.is_idle(step)] == idle
    params, expected = ({"a": torch.ones(3), "b": torch.ones(3)} for _ in range(2))
    state = expected_state = pipeline.init(params)
    for _ in range(7):
        expected, expected_state = pipeline.update({k: x + rank for k, x in expected.items()}, expected_state)
    for _ in range(7):
        for leaf in params.values():
            leaf += rank
        state = pc.sync_params(pipeline, iter(params.items()), state)
    assert_same_bits((params, state), (expected, expected_state))


@on_ranks(1)
def test_unfreezing_a_parameter_without_state_raises_at_the_next_step(rank, n):
    model, pipeline = torch.nn.Linear(2, 1), pc.recipes.diloco(100)
    model.bias.requires_grad_(False)
    state = pc.sync_params(pipeline, model, pipeline.init(model))
    model.bias.requires_grad_(True)
    with pytest.raises(pc.PipelineError, match="has no initial value for parameter 'bias'"):
        pc.sync_params(pipeline, model, state)


def list_devices(state):
    return {leaf.device.type for leaf in optree.tree_leaves(state) if isinstance(leaf, torch.Tensor)}


def train_shards(rank, pipeline, mesh, device, **options):
    like = DTensor.from_local(torch.ones(4), mesh["shard"], [Shard(0)])
    params = {"plain": torch.ones(4).to(device), "sharded": build_dtensor_like(torch.ones(4).to(device), like)}
    state = None
    for _ in range(8):
        state = pc.sync_params(pipeline, params, state, group=mesh["replica"], **options)
        assert list_devices(state) == {"cpu"}
        for leaf in params.values():
            local(leaf).add_(float(rank))
    assert list_devices([local(leaf) for leaf in params.values()]) == {device}
    return [local(leaf).cpu() for leaf in params.values()], state | {"shard": None}


def offload_from_the_lazy_device(rank, n):
    """Check that ``offload=True`` keeps the DiLoCo state on the CPU when the parameters are on another device.

    The test uses torch's "lazy" device, the only non-CPU device that stores real data and exists on every machine. The
    lazy backend can be initialized only once per process.
    """
    from torch._lazy import ts_backend

    ts_backend.init()
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
    for pipeline in (pc.recipes.muloco(2), STREAMING):
        expected = train_shards(rank, pipeline, mesh, "cpu")
        assert_same_bits(train_shards(rank, pipeline, mesh, "lazy", offload=True), expected)

    model, events = torch.nn.ParameterList([torch.ones(2).to("lazy")]), []
    options = {"island": torch.distributed.new_subgroups(1)[0], "log": events.append, "every": 0, "new": True}
    rounds = pc.rounds(pc.recipes.diloco(1), model, Alone(), offload=True, **options)
    model[0].detach().add_(1.0)
    step_until_event_count(rounds, events, 2)
    rounds.close()
    assert list_devices(rounds.state["diloco"]) == {"cpu"}
    assert model[0].cpu().tolist() == pytest.approx([1 + 0.7 * 1.5] * 2)

    model = torch.nn.ParameterList([torch.ones(2).to("lazy")])
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    with pytest.raises(TypeError, match="needs a parameter pipeline"):
        pc.attach("dense", model, optimizer, offload=True)
    handle = pc.attach("chain(diloco(2, outer=sgd()), ring_reduce())", model, optimizer, offload=True, replicas="trust")
    for _ in range(2):
        assert list_devices(handle.state) == {"cpu"}
        model[0].grad = torch.full((2,), float(rank)).to("lazy")
        optimizer.step()
        handle.load_state_dict(handle.state_dict())
    assert model[0].cpu().tolist() == [1 - 2 * 1.5] * 2


def test_offloading_keeps_the_state_on_the_cpu_with_identical_results():
    run(4, offload_from_the_lazy_device)
