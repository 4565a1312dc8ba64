"""A parameter whose all-reduce `attach` switches off is sent, also if it was assigned after ``fully_shard``."""

import time

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.adapters import layouts
from tests.adapters.replicas import MEAN, Reference, assert_close, build_diloco, build_model, build_sgd, train
from tests.adapters.test_fsdp_steps import build_mesh
from tests.adapters.test_hsdp_overlap import INT8, Net, build, count_bytes, make_input
from tests.support.ranks import in_turn, on_ranks

FEEDBACK = pc.chain(pc.error_feedback(), pc.compress("fp16"), pc.average())


def assign(model, names):
    """Replace parameters as transformers' ``from_pretrained`` does, which bypasses ``load_state_dict``."""
    for name in names:
        owner, _, key = name.rpartition(".")
        setattr(model.get_submodule(owner), key, nn.Parameter(model.get_parameter(name).detach().clone()))


@on_ranks(4, layout=("hsdp", "fsdp"), is_early=(True, False), is_all=(True, False), pipeline=(FEEDBACK, "dense"))
def test_a_gradient_pipeline_averages_assigned_parameters(rank, n, layout, is_early, is_all, pipeline):
    model = layouts.build(layout)
    names = list(dict(model.named_parameters())) if is_all else ["2.weight"]
    assign(model, names if is_early else [])
    layouts.attach(layout, pipeline, model)
    assign(model, [] if is_early else names)
    train(model, build_sgd(model), range(3))
    assert_close(model, Reference(n).train(range(3)).models[0], atol=2e-4)


@on_ranks(2, is_early=(True, False), names=in_turn([["2.weight"], ["0.weight", "0.bias", "4.bias"]]))
def test_a_parameter_pipeline_averages_assigned_parameters(rank, n, is_early, names):
    model = fully_shard(build_model(), mesh=build_mesh(n, 1))
    assign(model, names if is_early else [])
    optimizer = build_sgd(model)
    pc.attach(build_diloco(2), model, optimizer)
    assign(model, [] if is_early else names)
    optimizer.param_groups[0]["params"] = list(model.parameters())
    train(model, optimizer, range(4))
    assert_close(model, Reference(n, 2, 0.7).train(range(4)).models[0])


@on_ranks(2)
def test_a_tied_weight_is_averaged_if_only_its_second_name_was_assigned(rank, n):
    def build_tied():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
        model[2].weight = model[0].weight
        return model

    model, mesh = build_tied(), build_mesh(n, 1)
    fully_shard([model[2], model[0]], mesh=mesh)
    fully_shard(model, mesh=mesh)
    model[2].weight = nn.Parameter(model[2].weight.detach().clone())
    pc.attach(FEEDBACK, model)
    with torch.no_grad():
        model(torch.ones(1, 4))  # FSDP ties them again
    model.reshard()
    model[0].reshard()
    train(model, build_sgd(model), range(2))
    assert_close(model, Reference(n, model=build_tied()).train(range(2)).models[0], atol=2e-4)


@on_ranks(2, shape=((2,), (2, 1)), is_one_unit=(True, False))
def test_weights_that_were_tied_after_sharding_get_both_gradients(rank, n, shape, is_one_unit):
    """FSDP then reduces the weight twice, as it does for the tied embeddings of transformers' models."""
    mesh, models = build_mesh(*shape), [Net(), Net()]
    for model in models:
        for module in [*([] if is_one_unit else model.layers), model]:
            fully_shard(module, mesh=mesh)
        model.layers[2].weight = model.layers[0].weight
        model.layers[2].bias.requires_grad_(False)  # or its version counter would reveal the second reduction
    pc.attach(INT8, models[0])
    for step in range(3):
        for model in models:
            model.zero_grad()
            # The pause lets an early call read what the last layer has delivered.
            model(make_input(step, rank), probe=lambda: time.sleep(0.05)).backward()
        assert_close(*([p.grad for p in model.parameters() if p.requires_grad] for model in models), atol=1e-3)


@on_ranks(2)
def test_replicas_with_such_a_weight_still_send_during_backward(rank, n):
    model = build(build_mesh(n, 1))
    model.layers[2].weight = model.layers[0].weight
    handle = pc.attach(INT8, model)
    totals = []
    for step in range(2):
        model(make_input(step, rank)).backward()
        totals.append(count_bytes(handle))
    assert totals[1] == 2 * totals[0]  # a repeated first step would end the overlap


@on_ranks(2, pipeline=(FEEDBACK, build_diloco(2)))
def test_an_fsdp_unit_that_extends_beyond_the_model_raises_unless_that_part_is_frozen(rank, n, pipeline):
    model = build_model()
    fully_shard([model[0], model[2]], mesh=build_mesh(n, 1))
    with pytest.raises(pc.PipelineError, match=r"FSDP module '<root>' .* shape \(5, 5\).*pass the outermost module"):
        pc.attach(pipeline, model[0], build_sgd(model[0]))
    model[2].requires_grad_(False)
    pc.attach(pipeline, model[0], build_sgd(model[0])).remove()


@on_ranks(4, pipeline=(MEAN, build_diloco(2)), layout=("ddp", "nodes"))
def test_a_ddp_that_extends_beyond_the_model_raises_and_keeps_averaging(rank, n, pipeline, layout):
    ddp = layouts.build(layout)
    with pytest.raises(pc.PipelineError, match=r"DDP .* also averages 'module.2.weight'.*pass the outermost module"):
        layouts.attach(layout, pipeline, ddp.module[0], build_sgd(ddp))
    train(ddp, build_sgd(ddp), range(2))
    assert_close(ddp, Reference(n).train(range(2)).models[0])


@on_ranks(2)
def test_a_parameter_that_was_marked_after_wrapping_raises(rank, n):
    ddp = layouts.build("ddp")
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(ddp.module, ["0.bias"])
    with pytest.raises(pc.PipelineError, match=r"'module.0.bias'.*mark parameters before wrapping"):
        pc.attach(build_diloco(2), ddp, build_sgd(ddp))


@pytest.mark.parametrize("adapter", [pc.attach, pc.overlap])
def test_a_plain_module_with_a_trained_meta_parameter_raises(adapter):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2, device="meta"))
    with pytest.raises(pc.PipelineError, match=r"'1.weight' is on the meta device.*after to_empty\(\)"):
        adapter(MEAN, model)
    model[1].requires_grad_(False)  # as the offloaded layers of a large model
    adapter(MEAN, model).remove()
