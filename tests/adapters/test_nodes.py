"""Tests of `attach` between nodes, on a DDP module that was built over all ranks."""

import os
from contextlib import nullcontext
from statistics import fmean
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.support.nodes import launch_as
from tests.support.ranks import on_ranks

LOCAL_SGD = pc.chain(pc.local_sgd(3), pc.ring_reduce())
WIDTH = 12


def make_model(wrap=DistributedDataParallel):
    net = nn.Linear(WIDTH, 1, bias=False)
    nn.init.zeros_(net.weight)
    return wrap(net), torch.optim.SGD(net.parameters(), 1.0)


def attach_on_node(pipeline, model, optimizer, node):
    with mock.patch.dict(os.environ, GROUP_RANK=str(node)):
        return pc.attach(pipeline, model, optimizer, group="nodes")


def expect_nodes(count):
    return pytest.warns(RuntimeWarning, match="found only one node") if count == 1 else nullcontext()


def take_step(model, optimizer, rank):
    """Take an SGD step with a local gradient of 2 ** rank; return the synchronized gradient and the new weight."""
    optimizer.zero_grad()
    model(torch.full((WIDTH,), 2.0**rank)).backward()
    optimizer.step()
    (weight,) = model.parameters()
    return weight.grad.unique().item(), weight.unique().item()


def average_gradients(ranks):
    return fmean(2.0**rank for rank in ranks)


def assert_runs_between_nodes(model, optimizer, handle, rank, n, node):
    """Assert that gradients are averaged within each node, and weights between nodes, for two periods of local SGD.

    After ``handle.remove()``, DDP must average over all ranks again. `node` lists the ranks on this rank's node.
    """
    in_node, in_world, weight = average_gradients(node), average_gradients(range(n)), 0.0
    for step in range(1, 7):
        weight = -step * in_world if step % 3 == 0 else weight - in_node
        assert take_step(model, optimizer, rank) == pytest.approx((in_node, weight))
    handle.remove()
    assert take_step(model, optimizer, rank) == pytest.approx((in_world, -7 * in_world))


@on_ranks(4, size=(1, 2, 4))
def test_ddp_averages_within_nodes_and_local_sgd_between_them(rank, n, size):
    """DDP averages gradients within each node, while local SGD periodically averages weights between the nodes.

    `size` is the number of ranks per node: 4 gives a single node, and 1 leaves DDP nothing to average.
    """
    model, optimizer = make_model()
    with expect_nodes(n // size):
        handle = attach_on_node(LOCAL_SGD, model, optimizer, rank // size)
    assert_runs_between_nodes(model, optimizer, handle, rank, n, range(n)[rank // size * size :][:size])


@on_ranks(4, 6, names=(("node", "local"), ("local", "node")))
def test_submesh_as_the_group_restricts_ddp_to_the_other_mesh_dim(rank, n, names):
    mesh = init_device_mesh("cpu", (2, n // 2), mesh_dim_names=names)
    model, optimizer = make_model()
    handle = pc.attach(LOCAL_SGD, model, optimizer, group=mesh["node"])
    assert_runs_between_nodes(model, optimizer, handle, rank, n, mesh["local"].mesh.tolist())


@on_ranks(4, variable=("LOCAL_WORLD_SIZE", "NODE_RANK", "SLURM_NODEID"))
def test_nodes_are_detected_from_other_launchers_environment_variables(rank, n, variable):
    model, optimizer = make_model()
    with pytest.MonkeyPatch.context() as patch:
        for name in ("GROUP_RANK", "LOCAL_WORLD_SIZE", "NODE_RANK"):
            patch.delenv(name, raising=False)
        patch.setenv(variable, str(2 if variable == "LOCAL_WORLD_SIZE" else rank // 2))
        handle = pc.attach(LOCAL_SGD, model, optimizer, group="nodes")
    assert_runs_between_nodes(model, optimizer, handle, rank, n, (rank // 2 * 2, rank // 2 * 2 + 1))


@on_ranks(4)
def test_attaching_between_nodes_works_after_ddp_has_trained(rank, n):
    """Attaching must work even though DDP rebuilds its buckets after its first step."""
    model, optimizer = make_model()
    for _ in range(2):
        assert take_step(model, optimizer, rank)[0] == average_gradients(range(n))
        nn.init.zeros_(model.module.weight)
        handle = attach_on_node(LOCAL_SGD, model, optimizer, rank // 2)
        assert_runs_between_nodes(model, optimizer, handle, rank, n, (rank // 2 * 2, rank // 2 * 2 + 1))


@on_ranks(4, size=(1, 2, 4))
def test_a_gradient_pipeline_runs_between_nodes(rank, n, size):
    model, optimizer = make_model()
    with expect_nodes(n // size):
        handle = attach_on_node("ring_reduce()", model, optimizer, rank // size)
    mean, nodes, totals = average_gradients(range(n)), n // size, []
    for step in (1, 2, 3):
        assert take_step(model, optimizer, rank) == (mean, -step * mean)
        totals.append(handle.metrics()["bytes"])
    assert totals[2] - totals[1] == 4 * WIDTH * 2 * (nodes - 1) / nodes, "a ring with one rank of each node"
    handle.remove()
    assert take_step(model, optimizer, rank) == (mean, -4 * mean)


@on_ranks(4)
def test_gradients_are_averaged_within_the_node_before_compression(rank, n):
    """Compression applies to each node's mean gradient, not to the gradients of individual ranks.

    Only the node means are exactly representable in bfloat16, so compressing before averaging would change the result.
    """
    model, optimizer = make_model()
    attach_on_node(pc.chain(pc.compress("bf16"), pc.all_gather_avg()), model, optimizer, rank // 2)
    model(torch.full((WIDTH,), (1025.0, -1023.0, 2053.0, -2043.0)[rank])).backward()
    assert model.module.weight.grad.unique().item() == (1 + 5) / 2


@on_ranks(4, hosts=("aabb", "abab"), variables=({"SLURM_NODEID": "0"}, {"GROUP_RANK": "0"}, {"LOCAL_WORLD_SIZE": "2"}))
def test_host_identity_overrides_launcher_variables_in_node_detection(rank, n, hosts, variables):
    model, optimizer = make_model()
    with launch_as(variables, hosts[rank]):
        handle = pc.attach(LOCAL_SGD, model, optimizer, group="nodes")
    node = [each for each in range(n) if hosts[each] == hosts[rank]]
    assert_runs_between_nodes(model, optimizer, handle, rank, n, node)


@on_ranks(4)
def test_gradient_pipeline_supports_round_robin_rank_placement(rank, n):
    """Ranks are grouped by their actual node when consecutive ranks are on different nodes.

    The node means are exactly representable in bfloat16, unlike the ranks' gradients, so a wrong grouping would change
    the result.
    """
    model, optimizer = make_model()
    attach_on_node(pc.chain(pc.compress("bf16"), pc.all_gather_avg()), model, optimizer, rank % 2)
    model(torch.full((WIDTH,), (1025.0, 2053.0, -1023.0, -2043.0)[rank])).backward()
    assert model.module.weight.grad.unique().item() == (1 + 5) / 2


@on_ranks(4, pipeline=("recipes.local_sgd(3)", "int8"))
def test_shard_groups_that_span_nodes_under_round_robin_placement_are_rejected(rank, n, pipeline):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    model, optimizer = make_model(wrap=lambda net: net)
    optimizer = torch.optim.SGD(fully_shard(model, mesh=mesh).parameters(), 1.0)
    with pytest.raises(pc.PipelineError, match="shard"):
        attach_on_node(pipeline, model, optimizer, rank % 2)


LAUNCHERS = {
    "torchrun": ({"SLURM_NODEID": "0", "GROUP_RANK": "0"}, "--nproc-per-node"),
    "accelerate": ({"GROUP_RANK": "0", "ACCELERATE_DYNAMO_USE_FULLGRAPH": "False"}, "--num_machines"),
    "srun": ({"SLURM_NODEID": "0"}, "--ntasks-per-node"),
    "mpirun": ({"SLURM_NODEID": "0", "OMPI_COMM_WORLD_SIZE": "4"}, "--map-by"),
    "Ray": ({"NODE_RANK": "0", "RAY_JOB_ID": "01000000"}, "num_workers"),
    "no known launcher": ({}, "start the same number"),
}


@on_ranks(4)
def test_node_layout_messages_name_the_launcher_host_and_environment(rank, n):
    for name, (variables, advice) in LAUNCHERS.items():
        with launch_as(variables, "a"), pytest.warns(RuntimeWarning, match="only one node, of size 4") as warned:
            pc.attach(LOCAL_SGD, *make_model(), group="nodes").remove()
        with launch_as(variables, "aaab"[rank]), pytest.raises(pc.PipelineError, match="same number of") as raised:
            pc.attach(LOCAL_SGD, *make_model(), group="nodes")
        for message in (str(warned[0].message), str(raised.value)):
            assert f"under {name} (this rank has host '" in message
            assert advice in message
            assert ("torchrun" in message) == (name == "torchrun")
            assert ("SLURM_NODEID=0" in message) == ("SLURM_NODEID" in variables)


@on_ranks(4, nodes=((0, 0, 0, 1), (0, 1, 1, 0)))
def test_unequal_or_irregular_nodes_are_rejected(rank, n, nodes):
    model, optimizer = make_model()
    with pytest.raises(pc.PipelineError, match=r"same number of ranks, .* or round-robin, got \[\[0, [13]"):
        attach_on_node(LOCAL_SGD, model, optimizer, nodes[rank])
    assert take_step(model, optimizer, rank)[0] == average_gradients(range(n))


@on_ranks(4, pipeline=("recipes.local_sgd(3)", "int8"))
def test_nodes_group_rejects_a_model_without_ddp(rank, n, pipeline):
    model, optimizer = make_model(wrap=lambda net: net)
    with pytest.raises(pc.PipelineError, match=r"nothing averages the gradients within a node.*wrap the model in DDP"):
        attach_on_node(pipeline, model, optimizer, rank // 2)


@on_ranks(2)
def test_nodes_of_one_rank_need_no_ddp(rank, n):
    model, optimizer = make_model(wrap=lambda net: net)
    attach_on_node(LOCAL_SGD, model, optimizer, rank)
    weights = [take_step(model, optimizer, rank)[1] for _ in range(3)]
    assert weights == [-(2**rank), -2 * 2**rank, -3 * average_gradients(range(n))]


@pytest.mark.parametrize("pipeline", [LOCAL_SGD, "ring_reduce()"], ids=["parameters", "gradients"])
def test_nodes_group_trains_locally_without_a_process_group(pipeline):
    model, optimizer = make_model(wrap=lambda net: net)
    handle = pc.attach(pipeline, model, optimizer, group="nodes")
    assert [take_step(model, optimizer, 0) for _ in range(4)] == [(1, -step) for step in (1, 2, 3, 4)]
    handle.remove()


def test_unknown_group_name_raises():
    with pytest.raises(ValueError, match=r"group: expected .*\"nodes\" or None, got 'node'"):
        pc.attach(LOCAL_SGD, *make_model(wrap=lambda net: net), group="node")


@on_ranks(4, wrapper=("ddp", "fsdp"))
def test_averaged_context_and_finish_equalize_batch_norm_statistics_within_a_node(rank, n, wrapper):
    norm = nn.BatchNorm1d(1, momentum=1.0)
    if wrapper == "fsdp":
        model = fully_shard(norm, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))["local"])
    else:
        model = DistributedDataParallel(norm)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    handle = attach_on_node(LOCAL_SGD, model, optimizer, rank // 2)
    model(torch.full((2, 1), 2.0**rank)).sum().backward()
    optimizer.step()
    with handle.averaged():
        assert norm.running_mean.item() == fmean([2.0**0, 2.0**2])  # of the first rank of each node
    assert norm.running_mean.item() == 2.0**rank
    handle.finish()
    assert norm.running_mean.item() == fmean([2.0**0, 2.0**2])
