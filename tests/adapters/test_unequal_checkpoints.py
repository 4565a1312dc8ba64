"""Checkpoints of ranks that have taken different numbers of local steps."""

import copy
from functools import partial

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import ptcollect as pc
from ptcollect.integrations.parts import load_parts, save_part
from tests.adapters import layouts
from tests.adapters.replicas import (
    MEAN,
    assert_close,
    assert_equal_on_ranks,
    flatten,
    load,
    save_on_first_rank,
    train,
)
from tests.adapters.skips import log, start_run, take_guarded_step
from tests.support.gates import hasten_notices
from tests.support.ranks import on_ranks

INT8 = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.ring_reduce())
PIPELINES = {
    "diloco": pc.chain(pc.diloco(4), INT8),
    "local_sgd": pc.chain(pc.local_sgd(4), MEAN),
    "delayed": pc.chain(pc.streaming_diloco(4, fragments=2, delay=1), INT8),
}
take_logged_step = partial(take_guarded_step, bad={1: [5]}, after=log)


def finish_run(model, optimizer, handle, first):
    train(model, optimizer, range(first, 14), take_logged_step)
    handle.finish()
    assert_equal_on_ranks(model)
    return model


@on_ranks(2, name=PIPELINES, stop=(6, 7, 8))
def test_a_gathered_checkpoint_resumes_bitwise(rank, n, name, stop):
    with hasten_notices():
        first, resumed = start_run(pipeline=PIPELINES[name]), start_run(pipeline=PIPELINES[name])
        train(*first[:2], range(stop), take_logged_step)
        saved = save_on_first_rank(first[2])
        expected = finish_run(*first, stop)
        load(saved, resumed[2])
        assert_close(finish_run(*resumed, stop), expected, atol=0)


@on_ranks(2, how=("dcp", "parts", "own"), stop=(7, 8))
def test_per_rank_checkpoints_resume_each_rank_at_its_own_step(rank, n, how, stop, tmp_path):
    with hasten_notices():
        first, resumed = start_run(pipeline=PIPELINES["diloco"]), start_run(pipeline=PIPELINES["diloco"])
        train(*first[:2], range(stop), take_logged_step)
        if how == "dcp":
            dcp.save({"sync": first[2].state_dict(gather=False)}, checkpoint_id=tmp_path)
            dcp.load({"sync": resumed[2]}, checkpoint_id=tmp_path)
        elif how == "parts":
            save_part(first[2], tmp_path)
            load_parts(resumed[2], tmp_path)
        else:
            resumed[2].load_state_dict(copy.deepcopy(first[2].state_dict(gather=False)))
        assert resumed[2].state["step"] == min(stop - rank, 7)
        assert_close(finish_run(*resumed, stop), finish_run(*first, stop), atol=0)


@on_ranks(2, name=PIPELINES, then=("train", "finish"))
def test_rank_saved_before_an_outer_step_adopts_the_weights_of_ranks_saved_after_it(rank, n, name, then):
    model, optimizer, handle = start_run(pipeline=PIPELINES[name])
    stop = 7 if name == "delayed" else 8
    train(model, optimizer, range(stop), partial(take_guarded_step, bad={1: [5]}))
    saved, ahead = copy.deepcopy(handle.state_dict(gather=False)), flatten(model)
    train(model, optimizer, range(stop, 10))
    handle.finish()
    dist.broadcast(ahead, 0)

    model, optimizer, handle = start_run(pipeline=PIPELINES[name])
    handle.load_state_dict(saved)
    with layouts.record_warnings() as texts:
        train(model, optimizer, range(stop, 12) if then == "train" else ())
        handle.finish()
    assert ["older checkpoints continue from the weights of the other ranks" in text for text in texts] == [True]
    assert_equal_on_ranks(model)
    if then == "finish":
        assert_close(model, [ahead], atol=0)


@on_ranks(2)
def test_per_rank_checkpoints_several_outer_steps_apart_are_rejected(rank, n):
    model, optimizer, handle = start_run()
    saves = []
    for first in (0, 9):
        train(model, optimizer, range(first, first + 9))
        saves.append(copy.deepcopy(handle.state_dict(gather=False)))
    handle.load_state_dict(saves[rank])
    with pytest.raises(pc.PipelineError, match=r"checkpoints of the steps \[9, 18\].*from the same checkpoint"):
        train(model, optimizer, range(4))


@on_ranks(4, layout=("hsdp", "nodes"))
def test_loading_raises_if_the_ranks_of_a_replica_saved_at_different_steps(rank, n, layout, tmp_path):
    model, optimizer, handle = start_run(layout, pc.chain(pc.diloco(8), MEAN))
    train(model, optimizer, range(2))
    save_part(handle, tmp_path)
    train(model, optimizer, range(2, 5))
    if rank != 1:
        save_part(handle, tmp_path)
    dist.barrier()
    with pytest.raises(pc.PipelineError, match="was saved at step"):
        load_parts(handle, tmp_path)
    handle.finish()


@on_ranks(2)
def test_checkpoint_of_another_optimizer_type_loads_with_a_warning(rank, n):
    model, optimizer, handle = start_run()
    train(model, optimizer, range(6))
    saved, resumed = save_on_first_rank(handle), layouts.build("plain")
    resumed_optimizer = torch.optim.Adam(resumed.parameters())
    with pytest.warns(RuntimeWarning, match="state of SGD .* but attach was given Adam"):
        load(saved, pc.attach(handle.pipeline, resumed, resumed_optimizer))
    train(model, torch.optim.Adam(model.parameters()), range(6, 12))
    train(resumed, resumed_optimizer, range(6, 12))
    assert_close(resumed, model, atol=0)
