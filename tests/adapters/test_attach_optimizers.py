"""Tests of parameter pipelines under `attach` with torch's distributed checkpoints and ZeroRedundancyOptimizer."""

import warnings

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict

import ptcollect as pc
from tests.adapters.test_attach import LOCAL, take_step
from tests.adapters.test_like_ddp import MEAN, Sum
from tests.support import ranks
from tests.support.ranks import on_ranks


def start(pipeline=LOCAL, **options):
    model = Sum()
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    return model, optimizer, pc.attach(pipeline, model, optimizer, **options)


@on_ranks(2)
def test_the_dummy_step_of_get_state_dict_is_ignored(rank, n):
    model, optimizer, _ = start(pc.chain(pc.diloco(2, outer=pc.sgd(0.5)), MEAN))
    weights, _ = get_state_dict(model, optimizer)
    model.load_state_dict({name: weight + 10 for name, weight in weights.items()})
    assert [take_step(model, optimizer, 1.0 + 2 * rank) for _ in range(2)] == [9 - 2 * rank, 8]


def save(rank, n, folder):
    model, optimizer, handle = start()
    take_step(model, optimizer, 3.0 + 3 * rank)
    dcp.save({"sync": handle.state_dict(gather=False)}, checkpoint_id=folder)


def resume(rank, n, folder):
    model, optimizer, handle = start()
    get_state_dict(model, optimizer)
    dcp.load({"sync": handle}, checkpoint_id=folder)
    weight = take_step(model, optimizer, 1.0)
    dcp.load(again := {"sync": handle.state_dict(gather=False)}, checkpoint_id=folder)
    handle.load_state_dict(again["sync"])  # a handle that has taken a step is a template too
    assert model.terms[0][0].item() == pytest.approx(-4.5)
    return weight


def test_dcp_checkpoint_resumes_on_more_ranks_after_get_state_dict(tmp_path):
    ranks.run(2, save, {"folder": tmp_path})
    assert ranks.run(3, resume, {"folder": tmp_path}) == pytest.approx([-(3 + 6) / 2 - 1] * 3)


@on_ranks(2)
def test_zero_redundancy_optimizer_sharded_across_replicas_is_rejected(rank, n):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # it uses the deprecated torch.jit
        from torch.distributed.optim import ZeroRedundancyOptimizer

    model = Sum()
    with pytest.raises(pc.PipelineError, match=r"ZeroRedundancyOptimizer .* ranks \[0, 1\]"):
        pc.attach(LOCAL, model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=1.0))
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, dist.new_subgroups(1)[0], lr=1.0)
    pc.attach(LOCAL, model, optimizer)
    assert [take_step(model, optimizer, 1.0 + 2 * rank) for _ in range(2)] == [-1 - 2 * rank, -4]


def resume_in_groups(rank, n, folder):
    group, key = dist.new_subgroups(2)[0], f"sync{rank // 2}"
    model, optimizer, handle = start(group=group)
    take_step(model, optimizer, 2.0 * rank)
    dcp.save({key: handle.state_dict(gather=False)}, checkpoint_id=folder)
    model, optimizer, handle = start(group=group)
    dcp.load({key: handle}, checkpoint_id=folder)
    return take_step(model, optimizer, 1.0)


def test_process_groups_resume_from_one_dcp_checkpoint_with_separate_keys(tmp_path):
    assert ranks.run(4, resume_in_groups, {"folder": tmp_path}) == [-2, -2, -6, -6]
