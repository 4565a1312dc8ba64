"""Right programs with FSDP2."""

import copy

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from tests.adapters import layouts
from tests.adapters.replicas import MEAN, assert_close, build_model, build_sgd, compute_loss
from tests.support.right_programs.loop import train, train_alone

STEPS = range(4)


def resume_sharded_residuals(rank, n):
    def start():
        model = layouts.build("fsdp")
        return model, build_sgd(model), pc.attach("int8", model)

    model, optimizer, handle = start()
    train(model, optimizer, STEPS[:2])
    saved = copy.deepcopy([model.state_dict(), handle.state_dict()])
    model, optimizer, handle = start()
    model.load_state_dict(saved[0])
    handle.load_state_dict(saved[1])
    assert_close(train(model, optimizer, STEPS[2:]), train_alone(steps=STEPS), atol=0.01)


def discard_and_scale_sharded_gradients(rank, n):
    def halve_gradients(model):
        for param in model.parameters():
            param.grad.mul_(0.5)

    model, alone = layouts.build("fsdp"), build_model().double()
    pc.attach("int8", model, optimizer := build_sgd(model))
    for step in STEPS:
        compute_loss(model, 99, rank).backward()
        train(model, optimizer, [step], after_backward=lambda: halve_gradients(model))
        model.zero_grad()
    train(alone, build_sgd(alone), STEPS, after_backward=lambda: halve_gradients(alone), ranks=range(n))
    assert_close(model, alone, atol=0.01)


def keep_an_ignored_parameter_on_each_rank(rank, n):
    models = []
    for is_attached in (True, False):
        model = build_model()
        fully_shard(model, mesh=init_device_mesh("cpu", (n,)), ignored_params=set(model[0].parameters()))
        if is_attached:
            pc.attach("dense", model)
        models.append(train(model, torch.optim.SGD(model.parameters(), 0.1, foreach=False), STEPS))
    assert_close(*models)


def gather_packed_weights_beside_compressed_ones(rank, n):
    model = build_model()
    model[0].codes = nn.Parameter(torch.arange(8, dtype=torch.uint8), requires_grad=False)
    model[0].requires_grad_(False)
    alone, mesh = copy.deepcopy(model), init_device_mesh("cpu", (n,))
    for module in (model[0], model):
        fully_shard(module, mesh=mesh)
    pc.attach("dense", model, weights="fp16")
    assert_close(train(model, build_sgd(model), STEPS), train_alone(alone, steps=STEPS), atol=0.01)


def average_sharded_replicas_with_sync_params(rank, n):
    mesh = init_device_mesh("cpu", (2, n // 2), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(build_model(), mesh=mesh["shard"])
    pc.attach("dense", model, group="shards")
    train(model, build_sgd(model), STEPS, after_step=lambda: pc.sync_params(MEAN, model, group=mesh["replicate"]))
    assert_close(model, train_alone(steps=STEPS))
