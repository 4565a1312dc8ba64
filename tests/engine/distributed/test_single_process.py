"""Without a process group, a single process acts as a world of one rank."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support import ranks


def make_calls():
    torch.manual_seed(0)
    model, x = torch.nn.Linear(3, 2), torch.randn(4, 3)
    compressed, diloco = pc.chain(pc.momentum(0.5), pc.parse("int8")), pc.recipes.diloco(2)
    pc.sync_params(pc.broadcast(), model)
    grad_state, param_state = None, pc.sync_params(diloco, model, None)
    for _ in range(3):
        pc.all_gather(model(x), tiled=True, differentiable=True).square().sum().backward()
        grad_state = pc.sync_grads(compressed, model, grad_state, weight=4)
        model.weight.data -= 0.01 * model.weight.grad
        param_state = pc.sync_params(diloco, model, param_state)
    started = pc.chain(pc.shard(), pc.ring_reduce()).start(x).wait()
    return model.state_dict(), grad_state, param_state, started, compressed.update(x, compressed.init(x))


def check_world_of_one(rank, n):
    alone = make_calls()
    assert not dist.is_initialized()
    dist.init_process_group("gloo")
    torch.testing.assert_close(alone, make_calls(), rtol=0, atol=0)
    dist.destroy_process_group()


def test_results_and_state_without_a_group_match_world_size_one():
    ranks.run(1, check_world_of_one, group=False, new=True)


def check_later_group(rank, n):
    with mock.patch.dict(os.environ, WORLD_SIZE="1"):
        assert pc.average()(3**rank) == 3**rank
        dist.init_process_group("gloo", world_size=n, rank=rank)
        assert pc.average()(3**rank) == 2
        dist.destroy_process_group()
        with pytest.raises(pc.PipelineError, match="has been destroyed; make this call before destroy_process_group"):
            pc.average()(3**rank)


def test_a_group_initialized_later_is_used_and_calls_after_its_destruction_raise():
    ranks.run(2, check_later_group, group=False, new=True)


@pytest.mark.parametrize("name", ["WORLD_SIZE", "SLURM_NTASKS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE"])
def test_calls_without_a_group_raise_if_the_launcher_reports_several_ranks(name, monkeypatch):
    mean, model = pc.average(), torch.nn.Linear(1, 1)
    monkeypatch.setenv(name, "4")
    for call, *args in (
        (mean, 1),
        (mean.start, 1),
        (pc.all_gather, 1),
        (pc.sync_grads, mean, model),
        (pc.sync_params, mean, model),
    ):
        with pytest.raises(pc.PipelineError, match=f"{name}=4.*init_process_group.*set WORLD_SIZE=1"):
            call(*args)
    monkeypatch.setenv("WORLD_SIZE", "1")
    assert pc.all_gather(7).tolist() == [7]
