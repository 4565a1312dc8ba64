"""Tests of `attach` on the stages of a pipeline-parallel model."""

import copy
from contextlib import nullcontext

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.adapters.replicas import assert_equal_on_ranks, build_sgd
from tests.support.ranks import on_ranks


@on_ranks(2, pipeline=("recipes.diloco(2)", "sqrt8"), attached=(1, 2))
def test_only_a_sharded_stage_that_nothing_averages_raises(rank, n, pipeline, attached):
    torch.manual_seed(0)
    mesh = init_device_mesh("cpu", (n, 1), mesh_dim_names=("replicate", "shard"))
    parts = nn.ModuleList(fully_shard(nn.Linear(4, width, bias=False), mesh=mesh["shard"]) for width in (2, 3))
    optimizer = build_sgd(parts)
    for part in parts[:attached]:
        pc.attach(pipeline, part, optimizer, group=mesh["replicate"])
    with nullcontext() if attached == 2 else pytest.raises(pc.TreeMismatchError, match=r"\(3, 4\).*outside the model"):
        for _ in range(4):
            optimizer.zero_grad()
            for part in parts:
                part(torch.randn(2, 4) + rank).square().mean().backward()
            optimizer.step()
    if attached == 2 or pipeline == "sqrt8":  # DiLoCo's ranks first meet in a round, after local steps
        assert_equal_on_ranks(parts)


@on_ranks(2, option=("gradient_as_bucket_view", "find_unused_parameters"))
def test_a_ddp_stage_has_local_gradients_until_the_handle_is_removed(rank, n, option):
    torch.manual_seed(0)
    mesh = init_device_mesh("cpu", (1, n), mesh_dim_names=("pp", "dp"))
    model, (inputs, targets) = nn.Linear(8, 8), torch.randn(2, n, 4, 8)
    reference, ddp = copy.deepcopy(model), DistributedDataParallel(model, **{option: True})
    handle = pc.attach("recipes.diloco(10)", ddp, build_sgd(model))
    shapes = {"input_args": torch.zeros(2, 8), "output_args": torch.zeros(2, 8, requires_grad=True)}
    stage = PipelineStage(ddp, 0, 1, torch.device("cpu"), group=mesh.get_group("pp"), **shapes)
    schedule = Schedule1F1B(stage, 2, loss_fn=F.mse_loss)

    def check_gradient(ranks):
        model.zero_grad()
        schedule.step(inputs[rank], target=targets[rank])
        (expected,) = torch.autograd.grad(F.mse_loss(reference(inputs[ranks]), targets[ranks]), reference.weight)
        torch.testing.assert_close(model.weight.grad, expected)

    for _ in range(2):
        check_gradient([rank])
    handle.remove()
    check_gradient(list(range(n)))
