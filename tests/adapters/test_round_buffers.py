"""Tests that rounds keep the buffers of a module consistent with each other, as DDP does."""

import copy
import warnings

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.adapters.test_loops_without_edits import build_sync
from tests.support.gathering import gather_objects
from tests.support.ranks import on_ranks

PIPELINES = {
    "local_sgd": "recipes.local_sgd(4)",
    "diloco": "recipes.diloco(4)",
    "delayed": "chain(streaming_diloco(4, fragments=1, delay=2), ring_reduce())",
    "robust": "chain(diloco(4), median_avg())",
}


class WithBank(nn.Module):
    """Remembers the last inputs, which show their labels."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.encode = nn.Linear(10, 4)
        self.register_buffer("features", torch.eye(10)[[0] * 64])
        self.register_buffer("labels", torch.zeros(64, dtype=torch.long))
        self.register_buffer("is_odd", torch.zeros(64, dtype=torch.bool))

    def forward(self, labels):
        inputs = torch.eye(10)[labels]
        self.features.copy_(torch.cat([inputs, self.features])[:64])
        self.labels.copy_(torch.cat([labels, self.labels])[:64])
        self.is_odd.copy_(self.labels % 2)
        return self.encode(inputs).square().mean()


def take_step(model, optimizer, rank, step):
    optimizer.zero_grad()
    model(torch.randint(10, (8,), generator=torch.Generator().manual_seed(100 * step + rank))).backward()
    optimizer.step()


@on_ranks(2, 3, pipeline=("local_sgd", "diloco", "delayed"), use=("attach", "ddp", "sync_params"))
def test_a_memory_bank_keeps_its_labels(rank, n, pipeline, use):
    model, sync = WithBank(), pc.parse(PIPELINES[pipeline])
    trained = DistributedDataParallel(model) if use == "ddp" else model
    optimizer, state = torch.optim.SGD(model.parameters(), 0.01), sync.init(model)
    handle = None if use == "sync_params" else pc.attach(sync, trained, optimizer)
    first = WithBank()
    for step in range(10 if pipeline == "delayed" else 8):
        take_step(trained, optimizer, rank, step)
        take_step(first, torch.optim.SGD(first.parameters(), 0.0), 0, step)
        state = state if handle else pc.sync_params(sync, model, state)
        assert torch.equal(model.features.argmax(1), model.labels)
    torch.testing.assert_close(dict(model.named_buffers()), dict(first.named_buffers()), rtol=0, atol=0)
    if handle:
        handle.finish()


@on_ranks(3)
def test_a_robust_round_takes_the_lower_median_of_integers_and_booleans(rank, n):
    model = WithBank()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    pc.attach(PIPELINES["robust"], model, optimizer)
    model.features.fill_(rank)
    model.labels.fill_([1000, 3, 1][rank])
    model.is_odd.fill_(rank > 0)
    for _ in range(4):
        optimizer.step()
    assert model.labels.unique().tolist() == [3]
    assert model.is_odd.all()


@on_ranks(2, pipeline=PIPELINES)
def test_a_buffer_that_never_changes_is_not_sent(rank, n, pipeline):
    counts = []
    for has_constants in (False, True):
        torch.manual_seed(0)
        model = nn.Linear(4, 4)
        if has_constants:
            model.register_buffer("mask", torch.full((64, 64), -torch.inf).triu(1))
            model.register_buffer("positions", torch.arange(64))
            model.register_buffer("expanded", torch.arange(4).expand(2, 4))
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        handle = pc.attach(PIPELINES[pipeline], model, optimizer)
        for _ in range(11):
            model(torch.randn(2, 4) + rank).sum().backward()
            optimizer.step()
        counts.append(handle.metrics()["bytes"])
        handle.finish()
    assert counts[0] == counts[1] > 0


@on_ranks(2, use=("attach", "sync_params"))
def test_integers_stay_local_beside_constants_and_in_other_modules(rank, n, use):
    model = nn.Sequential(WithBank(), nn.Identity(), nn.Identity())
    model[1].register_buffer("history", torch.zeros(1, dtype=torch.long))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    sync = build_sync(use, PIPELINES["diloco"], model, optimizer)
    model[0].labels.fill_(rank)
    model[1].history = torch.full((1 + rank,), rank)
    for step in range(8):
        if step == 4:
            assert model[0].labels[0] == rank
            model[0].features.fill_(rank)
        optimizer.step()
        sync()
    assert model[0].labels[0] == 0
    assert model[1].history.tolist() == [rank] * (1 + rank)


def build_local_ddp(seed):
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    model.register_buffer("chains", torch.full((3,), float(seed)))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)  # newer releases have another name for the option
        return DistributedDataParallel(model, broadcast_buffers=False)


@on_ranks(2)
def test_a_plain_mean_takes_only_the_statistics_that_ddp_keeps_local(rank, n):
    ddp = build_local_ddp(rank)
    ddp.module[1].running_mean.fill_(rank)
    pc.sync_params("dense", ddp)
    assert (ddp.module[1].running_mean[0], ddp.module.chains[0]) == (0.5, rank)


@on_ranks(2, buffers=(None, False))
def test_buffers_that_ddp_keeps_local_stay_local_and_resume(rank, n, buffers):
    def start(seed):
        ddp = build_local_ddp(seed)
        optimizer = torch.optim.SGD(ddp.parameters(), 0.01)
        return ddp, optimizer, pc.attach(PIPELINES["diloco"], ddp, optimizer, buffers=buffers)

    ddp, optimizer, handle = start(rank)
    for _ in range(6):
        ddp(torch.randn(8, 4) + rank).square().mean().backward()
        expected = copy.deepcopy(dict(ddp.named_buffers()))
        optimizer.step()
        torch.testing.assert_close(dict(ddp.named_buffers()), expected, rtol=0, atol=0)
    saved = copy.deepcopy(handle.state_dict())
    handle.finish()
    torch.testing.assert_close(dict(ddp.named_buffers()), expected, rtol=0, atol=0)
    assert gather_objects(ddp.module.chains[0].item()) == [0, 1]
    ddp, _, handle = start(7)
    handle.load_state_dict(saved)
    torch.testing.assert_close(dict(ddp.named_buffers()), expected, rtol=0, atol=0)
    handle.finish()


@on_ranks(2, pipeline=("dense", "gossip_avg('ring')"))
def test_a_mean_with_nothing_to_average_raises(rank, n, pipeline):
    normalizer = nn.Module()
    normalizer.register_buffer("mean", torch.full((2,), float(rank)))
    with pytest.raises(pc.PipelineError, match=r"would average nothing.*'mean'.*buffers=True"):
        pc.sync_params(pipeline, normalizer)
    assert normalizer.mean.tolist() == [rank] * 2
    pc.sync_params(pipeline, normalizer, buffers=True)
    assert normalizer.mean.tolist() == [0.5] * 2


@on_ranks(2)
def test_a_module_without_parameters_may_still_be_averaged_or_broadcast(rank, n):
    norm = nn.BatchNorm1d(2, affine=False)
    norm.running_mean.fill_(rank)
    pc.sync_params("dense", norm)
    assert norm.running_mean.tolist() == [0.5] * 2
    normalizer = nn.Module()
    normalizer.register_buffer("mean", torch.full((2,), 1.0 + rank))
    pc.sync_params(pc.broadcast(), normalizer)
    assert normalizer.mean.tolist() == [1.0] * 2


@on_ranks(4)
def test_the_lines_of_a_mesh_may_have_different_constants(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("stage", "data"))
    model = WithBank()
    if rank >= 2:
        model.features.fill_(rank)
        model.labels.fill_(rank)
    pc.sync_params(pc.average(axis="data"), model, group=mesh)
    assert (model.features[0, 1], model.labels[0]) == ((2, 2) if rank >= 2 else (0, 0))


@on_ranks(2)
def test_an_integer_goes_only_with_a_buffer_of_its_own_module(rank, n):
    model = nn.Sequential(WithBank(), WithBank())
    model[0].features.fill_(rank)
    for bank in model:
        bank.labels.fill_(rank)
    pc.sync_params("dense", model)
    assert [bank.labels[0] for bank in model] == [0, rank]
