"""Tests of `attach` on the stages of a pipeline-parallel model."""

import copy

import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.adapters.layouts import record_warnings
from tests.adapters.replicas import build_sgd
from tests.support.ranks import on_ranks


@on_ranks(2, pipeline=("recipes.diloco(2)", "sqrt8"), attached=(1, 2))
def test_only_sharded_stages_without_a_handle_trigger_a_warning(rank, n, pipeline, attached):
    torch.manual_seed(0)
    mesh = init_device_mesh("cpu", (n, 1), mesh_dim_names=("replicate", "shard"))
    parts = nn.ModuleList(fully_shard(nn.Linear(4, width, bias=False), mesh=mesh) for width in (2, 3))
    optimizer = build_sgd(parts)
    with record_warnings() as texts:
        for part in parts[:attached]:
            pc.attach(pipeline, part, optimizer)
        for _ in range(4):
            optimizer.zero_grad()
            for part in parts:
                part(torch.randn(2, 4) + rank).square().mean().backward()
            optimizer.step()
    assert len(texts) == len(parts) - attached, texts
    assert all("of shape (3, 4), which is outside the model" in text for text in texts)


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
