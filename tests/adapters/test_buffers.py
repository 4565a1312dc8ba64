"""Tests that local steps average running statistics, and treat the other buffers as DDP does."""

import pytest
import torch
from torch import nn

import ptcollect as pc
from tests.support.gathering import gather_objects
from tests.support.ranks import on_ranks

MEAN = "chain(diloco(2), bucketize(), ring_reduce())"
GOSSIP = "chain(local_sgd(2), gossip_avg('ring'))"


def start(pipeline, rank, **options):
    """Return a model whose buffers differ between the ranks, and that is one step before a round."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.utils.parametrizations.spectral_norm(nn.Linear(4, 4)), nn.BatchNorm1d(4))
    model.register_buffer("mask", torch.zeros(4))
    model.register_buffer("is_active", torch.zeros(4, dtype=torch.bool))
    model.register_buffer("pointer", torch.tensor(0))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    handle = pc.attach(pipeline, model, optimizer, **options)
    torch.manual_seed(rank)
    for _ in range(1 + rank):
        model(torch.randn(8, 4)).sin().sum().backward()
    optimizer.step()
    model.mask[rank] = model.is_active[rank] = 1
    model.pointer.fill_(10 + rank)
    return model, optimizer, handle


def read_buffers(model):
    return {name: buffer.clone() for name, buffer in model.named_buffers()}


@on_ranks(2, 3, pipeline=(MEAN, GOSSIP, "recipes.streaming_diloco(2, fragments=1, delay=1)"))
def test_finish_averages_running_statistics_and_copies_the_other_buffers(rank, n, pipeline):
    model, _, handle = start(pipeline, rank)
    by_rank = gather_objects(read_buffers(model))
    handle.finish()
    for name, buffer in model.named_buffers():
        if "running_" in name:
            torch.testing.assert_close(buffer, (sum(each[name].double() for each in by_rank) / n).float())
        else:
            assert torch.equal(buffer, by_rank[0][name]), name


@on_ranks(2, is_weighted=(False, True))
def test_a_round_copies_the_buffers_of_a_module_together(rank, n, is_weighted):
    model, optimizer, _ = start(MEAN, rank, weight=(lambda: 1.0 + rank) if is_weighted else None)
    optimizer.step()
    assert (model.mask.tolist(), model.pointer) == ([1, 0, 0, 0], 10)
    assert torch.equal(*gather_objects(model[1].running_var))


@on_ranks(2)
def test_a_round_of_gossip_does_not_wait_for_the_first_ranks_buffers(rank, n):
    model, optimizer, handle = start(GOSSIP, rank)
    optimizer.step()
    assert model.mask.tolist() == [float(index == rank) for index in range(4)]
    handle.finish()


@on_ranks(2, buffers=(True, ["mask"], False))
def test_the_option_selects_what_is_averaged(rank, n, buffers):
    model, optimizer, handle = start(MEAN, rank, buffers=buffers)
    optimizer.step()
    handle.finish()
    assert model.mask[:2].tolist() == ([0.5, 0.5] if buffers else [1 - rank, rank])
    assert model.pointer == 10 + rank
    assert torch.equal(*gather_objects(model[1].running_var)) == (buffers is True)


@on_ranks(3, 4, last=("round", "finish"))
def test_a_robust_pipeline_does_not_trust_the_first_ranks_buffers(rank, n, last):
    model, optimizer, handle = start("chain(diloco(2), median_avg())", rank)
    model.mask.copy_(torch.tensor([1, 0, 1, rank % 2] if rank else [0, 1e9, torch.nan, 0]))
    model.is_active.fill_(rank > 0)
    optimizer.step() if last == "round" else handle.finish()
    assert model.mask.tolist() == [1, 0, 1, 0]
    handle.finish()
    assert model.is_active.all()


@on_ranks(2)
def test_a_constant_mask_is_neither_sent_nor_written(rank, n):
    def count_bytes(mask):
        torch.manual_seed(0)
        model = nn.Linear(4, 4)
        model.register_buffer("causal", mask)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        handle = pc.attach(MEAN, model, optimizer)
        for _ in range(5):
            model(torch.full((4,), 1.0 + rank)).sum().backward()
            optimizer.step()
        handle.finish()
        return handle.metrics()["bytes"]

    assert count_bytes(torch.ones(1000, dtype=torch.bool).expand(1000, -1)) < count_bytes(None) + 1000


@on_ranks(2, is_framework=(True, False))
def test_what_an_evaluation_hook_writes_into_a_buffer_stays(rank, n, is_framework):
    model, _, handle = start(MEAN, rank)
    own = read_buffers(model)
    with handle.evaluating() if is_framework else handle.averaged():
        model.pointer += 5
    assert model.pointer == (15 if is_framework else 10 + rank)
    assert model[1].running_mean.tolist() == pytest.approx(own["1.running_mean"].tolist(), abs=0)
    handle.finish()


@on_ranks(2)
def test_finish_leaves_a_sparse_integer_buffer_alone(rank, n):
    model = torch.nn.Linear(2, 2)
    model.register_buffer("edges", (1 + rank) * torch.eye(2, dtype=torch.int64).to_sparse())
    pc.attach("sqrt8", model, replicas="trust").finish()
    assert model.edges.to_dense().tolist() == [[1 + rank, 0], [0, 1 + rank]]
