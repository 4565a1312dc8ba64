"""Jobs whose launcher tells every rank that it is alone on its machine, as verl's workers do."""

import logging
import unittest
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.support.nodes import connect_as, connect_nodes, launch_as
from tests.support.ranks import on_ranks

ISOLATED = {"LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0"}
WIDTH = 256


def build_model():
    model = nn.Linear(WIDTH, WIDTH, bias=False)
    nn.init.zeros_(model.weight)
    return model


def draw_inputs(rank):
    """Return the inputs of `rank`, which are also each row of its gradient."""
    return torch.randn(WIDTH, generator=torch.Generator().manual_seed(rank))


def compute_mean(n):
    return (sum(draw_inputs(rank).double() for rank in range(n)) / n).float().expand(WIDTH, -1)


@on_ranks(4)
def test_a_machine_sends_only_its_sum_under_fsdp(rank, n):
    model = fully_shard(build_model(), mesh=DeviceMesh.from_group(connect_as(ISOLATED, "aabb"[rank]), "cpu"))
    handle = pc.attach("sqrt8", model)
    model(draw_inputs(rank)).sum().backward()
    torch.testing.assert_close(model.weight.grad.full_tensor(), compute_mean(n), rtol=0, atol=0.03)
    assert handle.metrics()["bytes_between_nodes"] == pytest.approx(WIDTH**2 / 4, rel=0.05)


@on_ranks(4, wrapper=["fsdp", "ddp as the warning advises"])
def test_group_nodes_connects_the_machines(rank, n, wrapper):
    module = build_model()
    if wrapper == "fsdp":
        model, variables = fully_shard(module, mesh=DeviceMesh.from_group(dist.new_subgroups(2)[0], "cpu")), ISOLATED
    else:
        model, variables = DistributedDataParallel(module), ISOLATED | {"GROUP_RANK": "0"}
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    with launch_as(variables, "aabb"[rank]):
        handle = pc.attach(pc.chain(pc.local_sgd(2), pc.average()), model, optimizer, group="nodes")
    for _ in range(2):
        model(draw_inputs(rank)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert handle.slot.ranks == 2
    weight = module.weight.full_tensor() if wrapper == "fsdp" else module.weight
    torch.testing.assert_close(weight, -2 * compute_mean(n))


@on_ranks(4, wrapper=["ddp", "fsdp"])
def test_residuals_that_were_saved_with_a_node_for_each_rank_are_sent(rank, n, wrapper):
    total, saved = 0, None
    for group, factors in ((connect_nodes("abcd"), [1]), (connect_as(ISOLATED, "aabb"[rank]), [1e-20] * 2)):
        module = build_model()
        if wrapper == "ddp":
            model = DistributedDataParallel(module, process_group=group)
        else:
            model = fully_shard(module, mesh=DeviceMesh.from_group(group, "cpu"))
        handle = pc.attach("int8", model)
        if saved is not None:
            handle.load_state_dict(saved)
        for factor in factors:  # under a gradient of exactly 0, the residuals would wait
            model.zero_grad()
            model(factor * draw_inputs(rank)).sum().backward()
            total = total + (module.weight.grad.full_tensor() if wrapper == "fsdp" else module.weight.grad)
        saved = handle.state_dict()
    torch.testing.assert_close(total, compute_mean(n), rtol=0, atol=1e-5)


@on_ranks(4, hosts=["aabb", "aaab"], has_ddp=[False, True])
def test_unsharded_replicas_resume_from_their_own_files(rank, n, hosts, has_ddp):
    saved, warning = None, pytest.warns(RuntimeWarning, match="each rank is a replica, because LOCAL_WORLD_SIZE=1")
    for variables, expectation in (({"GROUP_RANK": str(rank)}, nullcontext()), (ISOLATED, warning)):
        module = build_model()
        model = DistributedDataParallel(module) if has_ddp else module
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        with launch_as(variables, hosts[rank]), expectation:
            handle = pc.attach(pc.chain(pc.diloco(2, outer=pc.sgd()), pc.average()), model, optimizer, group="nodes")
        if saved is not None:
            handle.load_state_dict(saved)
        model(draw_inputs(rank)).sum().backward()
        optimizer.step()
        saved = handle.state_dict(gather=False)
    torch.testing.assert_close(module.weight, -2 * compute_mean(n))


@on_ranks(4)
def test_the_first_log_line_names_the_variable_that_divides_a_host(rank, n):
    for variables, ending in (({"NODE_RANK": str(rank)}, "; NODE_RANK divides a host into several nodes"), ({}, "")):
        with unittest.TestCase().assertLogs("ptcollect", logging.INFO) as logs:
            connect_as(ISOLATED | variables, "aabb"[rank])
        assert logs.output[0].endswith(f"kernels=none{ending}")
