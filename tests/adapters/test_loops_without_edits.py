"""Loops that write their weights as a part of training, or step in unusual ways, keep DiLoCo's outer step."""

import gc
import io
import weakref
from unittest import mock

import torch
from torch import nn
from torch.nn import functional

import ptcollect as pc
from ptcollect.adapters.checks.sampler import Sampler
from tests.adapters.test_edits import DILOCO, EVERY, build_model, flatten, prune, run_backward
from tests.support.ranks import on_ranks

ROWS = 2000
OPTIMIZERS = {
    "sgd": lambda params: torch.optim.SGD(params, 1.0),
    "adagrad": lambda params: torch.optim.Adagrad(params, 0.1),
    "adam": lambda params: torch.optim.Adam(params, 0.01),
}


def build_sync(use, pipeline, model, optimizer):
    """Return what the loop calls after each step. The direct call knows nothing of edits."""
    pipeline = pc.parse(pipeline)
    if use == "attach":
        pc.attach(pipeline, model, optimizer)
        return lambda: None
    params = {name: param.detach() for name, param in model.named_parameters()}
    states = [pipeline.init(model)]
    source = model if use == "sync_params" else params
    return lambda: states.append(pc.sync_params(pipeline, source, states.pop()))


def train_table(rank, use, kind, optimizer, edit=None):
    """Train a table of unit vectors, of which each step looks up few."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(ROWS, 16, max_norm=1.0 if kind == "max_norm" else None), nn.Linear(16, 4))
    norm = 0.999 if kind == "max_norm" else 1.0
    table = model[0].weight.data.copy_(norm * functional.normalize(model[0].weight, dim=1))
    optimizer = OPTIMIZERS[optimizer](model.parameters())
    sync = build_sync(use, DILOCO, model, optimizer)
    torch.manual_seed(1 + rank)
    for step in range(10 * EVERY):
        ids = torch.randint(ROWS, (32,))
        optimizer.zero_grad()
        if step:  # sync_params does not see the first update, so it can take the write that follows for an edit
            functional.cross_entropy(model(ids), ids % 4).backward()
        optimizer.step()
        if kind == "normalize first":
            table.copy_(functional.normalize(table, dim=1))
        sync()
        if kind == "normalize":
            table.copy_(functional.normalize(table, dim=1))
        if edit and step == 6 * EVERY - 1:
            edit(table)
    return model


@on_ranks(2, use=("attach", "sync_params"), kind=("max_norm", "normalize"), optimizer=OPTIMIZERS)
def test_keeping_the_norms_of_a_sparsely_updated_table_is_no_edit(rank, n, use, kind, optimizer):
    expected = flatten(train_table(rank, "tensors", kind, optimizer))
    assert torch.equal(flatten(train_table(rank, use, kind, optimizer)), expected)


@on_ranks(2, optimizer=OPTIMIZERS)
def test_normalizing_between_a_step_and_sync_params_is_no_edit(rank, n, optimizer):
    expected = flatten(train_table(rank, "tensors", "normalize first", optimizer))
    assert torch.equal(flatten(train_table(rank, "sync_params", "normalize first", optimizer)), expected)


@on_ranks(2, use=("attach", "sync_params"), kind=("max_norm", "normalize"))
def test_pruning_such_a_table_is_an_edit(rank, n, use, kind):
    model = train_table(rank, use, kind, "sgd", edit=lambda table: table[:, :8].zero_())
    assert model[0].weight[:, :8].abs().median() < 0.01


@on_ranks(2)
def test_many_steps_before_the_first_call_of_diloco_1_are_no_edit(rank, n):
    results = []
    for use in ("tensors", "sync_params"):
        model = build_model()
        optimizer = torch.optim.Adam(model.parameters(), 0.003)
        sync = build_sync(use, "recipes.diloco(1)", model, optimizer)
        for step in range(150):
            run_backward(model, step, rank)
            optimizer.step()
            if step % 50 == 49:
                sync()
        results.append(flatten(model))
    assert torch.equal(*results)


@on_ranks(2)
def test_an_optimizer_for_each_parameter_takes_few_samples_and_an_edit_still_stays(rank, n):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(10)), nn.Linear(8, 4))
    optimizers = [torch.optim.SGD([param], 1e-4) for param in model.parameters()]
    sync = build_sync("sync_params", DILOCO, model, None)
    for step in range(4 * EVERY):
        run_backward(model, step, rank)
        with mock.patch.object(Sampler, "read", autospec=True, side_effect=Sampler.read) as read:
            for optimizer in optimizers:
                optimizer.step()
        if step > 1:
            assert read.call_count <= 3
        if step == EVERY + 1:
            prune(model)
            is_pruned = flatten(model) == 0
        sync()
    assert is_pruned.any()
    assert flatten(model)[is_pruned].abs().max() < 0.01


@on_ranks(2)
def test_sync_params_frees_a_model_whose_hook_refers_to_it(rank, n):
    def run_trial():
        model = build_model()
        model.limit = 1.0
        model[0].weight.register_hook(lambda grad: grad.clamp(-model.limit, model.limit))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        sync = build_sync("sync_params", DILOCO, model, optimizer)
        for step in range(EVERY):
            run_backward(model, step, rank)
            optimizer.step()
            sync()
        return weakref.ref(model)

    reference = run_trial()
    gc.collect()
    assert reference() is None


def test_a_whole_model_that_sync_params_has_seen_loads_with_weights_only():
    model, file = nn.Linear(2, 2), io.BytesIO()
    build_sync("sync_params", DILOCO, model, None)()
    torch.save(model, file)
    file.seek(0)
    with torch.serialization.safe_globals([nn.Linear]):
        assert torch.equal(torch.load(file, weights_only=True).weight, model.weight)
