"""A parameter that is added or unfrozen late is synchronized, or a warning names it."""

import itertools

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable import replicate
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from ptcollect.foundation.leaves.dtensors import is_dtensor
from tests.adapters import layouts
from tests.adapters.replicas import LR, MEAN, assert_close, build_model, compute_loss
from tests.support.ranks import on_ranks


class Adapted(nn.Module):
    def __init__(self, base):
        super().__init__()
        self.base, self.adapter = base, nn.Linear(base.out_features, base.out_features, bias=False)
        nn.init.zeros_(self.adapter.weight)

    def forward(self, x):
        return (y := self.base(x)) + self.adapter(y)


def adapt(model, index=2):
    model = getattr(model, "module", model)
    model[index] = Adapted(model[index])
    return model[index].adapter.weight


def train(model, optimizer, rank):
    with layouts.record_warnings() as texts:
        for step in range(2):
            optimizer.zero_grad()
            compute_loss(model, step, rank).backward()
            optimizer.step()
    return " ".join(texts)


def is_equal_on_ranks(param):
    value = (param.full_tensor() if is_dtensor(param) else param).detach()
    values = [torch.empty_like(value) for _ in range(dist.get_world_size())]
    dist.all_gather(values, value)
    return all(map(value.equal, values))


@on_ranks(4, layout=("fsdp", "hsdp", "hsdp_shards"), pipeline=(MEAN, pc.chain(MEAN, pc.clip_by_value(1e9)), "local"))
def test_adapter_layer_added_after_sharding_is_averaged(rank, n, layout, pipeline):
    if pipeline == "local":
        layout, pipeline = "hsdp", "recipes.local_sgd(1)"
    model, reference = layouts.build(layout), build_model()
    param, expected = adapt(model, 4), adapt(reference, 4)  # a layer that is no FSDP2 module of its own
    optimizer = torch.optim.SGD([param], LR)
    layouts.attach(layout, pipeline, model, optimizer)
    assert not train(model, optimizer, rank)
    for step in range(2):
        loss = sum(compute_loss(reference.double(), step, other) for other in range(n)) / n
        expected.data -= LR * torch.autograd.grad(loss, expected)[0]
    assert_close([param], [expected])


@on_ranks(2, is_declared=(False, True))
def test_parameter_ignored_by_fsdp_warns_unless_declared_as_ignored(rank, n, is_declared):
    model = build_model()
    fully_shard(model, mesh=init_device_mesh("cpu", (n,)), ignored_params={model[4].bias})
    param = adapt(model)
    model._ddp_params_and_buffers_to_ignore = ["4.bias"] * is_declared
    pc.attach(MEAN, model)
    text = train(model, torch.optim.SGD([param, model[4].bias], LR), rank)
    assert not text if is_declared else "'4.bias' is trained and not synchronized" in text
    assert is_equal_on_ranks(param)
    assert not is_equal_on_ranks(model[4].bias)


@on_ranks(2)
def test_fsdp_ignored_expert_is_not_broadcast_when_it_shares_an_activation_module_with_a_sharded_model(rank, n):
    activation, mesh = nn.GELU(), init_device_mesh("cpu", (n,))
    teacher, expert = (nn.Sequential(nn.Linear(4, 4), activation) for _ in range(2))
    fully_shard(teacher, mesh=mesh)
    model = fully_shard(nn.Sequential(nn.Linear(4, 4), expert), mesh=mesh, ignored_params=set(expert.parameters()))
    nn.init.constant_(expert[0].weight, rank)
    pc.attach(MEAN, model)
    assert expert[0].weight.eq(rank).all()


def check_late_parameter(rank, layout, pipeline, change, is_after_attach):
    def build_frozen(seed):
        model = build_model(seed)
        model[2].bias.requires_grad_(change == "add")
        return model

    def apply_change():
        return adapt(model) if change == "add" else getattr(model, "module", model)[2].bias.requires_grad_()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(layouts, "build_model", build_frozen)
        model = layouts.build(layout)
    if layout == "replicate":
        compute_loss(model, 0, rank).backward()  # builds its DDP
    optimizer = torch.optim.SGD([param for param in model.parameters() if param.requires_grad], LR)
    param = None if is_after_attach else apply_change()
    layouts.attach(layout, pipeline, model, optimizer)
    optimizer.add_param_group({"params": [param := apply_change() if is_after_attach else param]})
    try:
        text = train(model, optimizer, rank)
    except (pc.PipelineError, pc.TreeMismatchError) as error:
        text = str(error)
    name = "'2.adapter.weight'" if change == "add" else "'2.bias'"
    assert is_equal_on_ranks(param) or name in text, text


# The full product, because the outcome depends on all options together.
CHANGES = list(itertools.product(("dense", "recipes.local_sgd(1)"), ("add", "unfreeze"), (False, True)))


@on_ranks(2, layout=("plain", "ddp", "replicate"), case=CHANGES)
def test_parameter_added_or_unfrozen_late_is_synchronized_or_reported(rank, n, layout, case):
    check_late_parameter(rank, layout, *case)


@on_ranks(4, layout=("nodes", "hsdp"), case=CHANGES)
def test_parameter_added_or_unfrozen_late_is_synchronized_or_reported_on_two_nodes(rank, n, layout, case):
    check_late_parameter(rank, layout, *case)


@on_ranks(2)
def test_the_ignored_modules_of_replicate_give_no_warning(rank, n):
    model = build_model()
    pc.attach(MEAN, replicate(model, ignored_modules=[model[4]]))
    assert not train(model, torch.optim.SGD(model.parameters(), LR), rank)
