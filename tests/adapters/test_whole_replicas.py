"""After local steps, a checkpoint holds one rank's replica, and the order of loading does not matter."""

import copy
import gc
import os
import weakref
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import state_dict_saver
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, get_state_dict, set_state_dict

import ptcollect as pc
from ptcollect.adapters.parameters.load_order import restored_replicas
from tests.adapters import layouts
from tests.adapters.replicas import MEAN, assert_equal_on_ranks, build_model, build_sgd, flatten, train
from tests.support.gathering import at_rank_0, gather_objects
from tests.support.platforms import needs_torch
from tests.support.ranks import on_ranks, run

DILOCO = pc.chain(pc.diloco(4), MEAN)  # with outer momentum, which a false edit would restart
SAVED_AT, END = 6, 13


def build(layout="plain"):
    model = layouts.build(layout)
    return model, torch.optim.AdamW(model.parameters(), 0.01)


def start(layout="plain"):
    model, optimizer = build(layout)
    return model, optimizer, layouts.attach(layout, DILOCO, model, optimizer)


def end(handle):
    handle.finish()
    handle.remove()


def flatten_moments(optimizer):
    return flatten(entries[key] for entries in optimizer.state.values() for key in ("exp_avg", "exp_avg_sq"))


def flatten_replica(model, optimizer):
    return torch.cat([flatten(model), flatten_moments(optimizer)])


def collect(model, optimizer):
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


def load_folder(model, optimizer, folder):
    saved = collect(model, optimizer)
    dcp.load(saved, checkpoint_id=folder)
    set_state_dict(model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"])


@pytest.fixture
def folder(tmp_path):
    return str(tmp_path)


def save_in_another_process(state, folder):
    streams = {number: os.dup(number) for number in (1, 2)}
    with Path(os.devnull).open("w") as null, mock.patch.dict(os.environ, MASTER_ADDR="127.0.0.1"):
        for number in streams:  # that process logs every request
            os.dup2(null.fileno(), number)
        try:
            kind = state_dict_saver.AsyncCheckpointerType.PROCESS
            dcp.async_save(state, checkpoint_id=folder, async_checkpointer_type=kind).result()
            dcp._async_process_executor._CHECKPOINT_PROCESS = None  # this ends it
        finally:
            for number, stream in streams.items():
                os.dup2(stream, number)
                os.close(stream)


def save_first_replica(rank, n, folder, way, layout):
    model, optimizer = build(layout)
    options = {"checkpoint_id": folder}
    if way == "cached plan":
        options["planner"] = dcp.DefaultSavePlanner(enable_plan_caching=True)
        dcp.save(collect(model, optimizer), **options | {"checkpoint_id": f"{folder}/earlier"})
    if way == "sync_params":
        state = DILOCO.init(model)
        for step in range(SAVED_AT):
            train(model, optimizer, [step])
            state = pc.sync_params(DILOCO, model, state)
    else:
        handle = layouts.attach(layout, DILOCO, model, optimizer)
        train(model, optimizer, range(SAVED_AT))
    if way == "removed":
        end(handle)
    replicas = gather_objects(flatten_replica(model, optimizer))
    assert not torch.equal(replicas[0], replicas[-1])

    if way == "process":
        save_in_another_process(collect(model, optimizer), folder)
    elif way == "thread":
        dcp.async_save(collect(model, optimizer), **options).result()
    else:
        dcp.save(collect(model, optimizer), **options)
    if way != "sync_params":
        end(handle)

    model, optimizer = build("ddp")
    load_folder(model, optimizer, folder)
    assert torch.equal(flatten_replica(model, optimizer), replicas[0])


WAYS = ["save", "thread", "removed", "sync_params"]
WAYS += [pytest.param(way, marks=needs_torch("2.7", "this way to save")) for way in ("process", "cached plan")]


@pytest.mark.parametrize("way", WAYS)
def test_a_folder_without_the_handle_gives_plain_ddp_the_first_replica(folder, way):
    run(2, save_first_replica, {"folder": folder, "way": way, "layout": "plain"}, new=way in ("process", "cached plan"))


@needs_torch("2.8", "FSDP2")
def test_a_folder_holds_the_shards_of_one_replica(folder):
    run(4, save_first_replica, {"folder": folder, "way": "save", "layout": "hsdp"})


def check_saves_are_restored(rank, n):
    stock = state_dict_saver._save_state_dict
    model = build_model()
    for optimizer, has_state in (build_sgd(model), False), (torch.optim.Adam(model.parameters()), True):
        handle = pc.attach(DILOCO, model, optimizer)
        train(model, optimizer, [0])
        end(handle)
        assert (state_dict_saver._save_state_dict is not stock) == has_state
    del optimizer, handle
    gc.collect()
    assert state_dict_saver._save_state_dict is stock


def test_saves_are_torchs_own_again_once_nothing_differs():
    run(2, check_saves_are_restored, new=True)


@on_ranks(2)
def test_a_planner_without_torchs_option_raises_at_the_save(rank, n):
    model, _, handle = start()
    with pytest.raises(pc.PipelineError, match="may save some tensors of each rank; derive it from DefaultSavePlanner"):
        dcp.save({"model": model}, checkpoint_id="unused", planner=mock.Mock(spec=dcp.SavePlanner))
    end(handle)


# The order of loading.


def load_handle_first(rank, n, folder, way, layout):
    model, optimizer, handle = start(layout)
    train(model, optimizer, range(SAVED_AT))
    parts = {"handle": handle, "model": model, "optimizer": optimizer}
    if way == "file":
        own = {name: part.state_dict() for name, part in parts.items()}
        saved = copy.deepcopy(at_rank_0(lambda: own))
    elif way == "sorted keys":
        dcp.save(parts | {"handle": handle.per_rank()}, checkpoint_id=folder)
    else:
        # Earlier releases let every rank write some of the tensors.
        planner = dcp.DefaultSavePlanner()
        save = state_dict_saver._save_state_dict
        with mock.patch.object(state_dict_saver, "_save_state_dict", save.__wrapped__ if way == "mixed" else save):
            dcp.save(collect(model, optimizer) | {"handle": handle.per_rank()}, checkpoint_id=folder, planner=planner)
    train(model, optimizer, range(SAVED_AT, END))
    expected = flatten_replica(model, optimizer)
    end(handle)

    model, optimizer, handle = start(layout)
    if way == "file":
        for name, part in {"handle": handle, "model": model, "optimizer": optimizer}.items():
            part.load_state_dict(saved[name])
    elif way == "sorted keys":
        get_optimizer_state_dict(model, optimizer)  # creates the moments
        dcp.load({"model": model, "optimizer": optimizer, "handle": handle.per_rank()}, checkpoint_id=folder)
    else:
        dcp.load({"handle": handle.per_rank()}, checkpoint_id=folder)
        load_folder(model, optimizer, folder)
    train(model, optimizer, range(SAVED_AT, END))
    assert torch.equal(flatten_replica(model, optimizer), expected)
    end(handle)


@pytest.mark.parametrize("way", ["file", "sorted keys", "two calls", "mixed"])
def test_loading_the_handle_first_resumes_bitwise(folder, way):
    run(2, load_handle_first, {"folder": folder, "way": way, "layout": "ddp"})


@needs_torch("2.8", "FSDP2")
def test_loading_the_handle_before_a_sharded_model_resumes_bitwise(folder):
    run(4, load_handle_first, {"folder": folder, "way": "two calls", "layout": "hsdp"})


def save_file(rank, n, folder):
    model, optimizer, handle = start()
    train(model, optimizer, range(SAVED_AT))
    saved = {"handle": handle.state_dict(), "model": model.state_dict()}
    if rank == 0:
        torch.save(saved, f"{folder}/run.pt")
    weights = torch.stack(gather_objects(flatten(model)))
    end(handle)
    return weights.mean(0).tolist()


def load_file(rank, n, folder):
    model, _, handle = start()
    saved = torch.load(f"{folder}/run.pt", weights_only=True)
    handle.load_state_dict(saved["handle"])
    model.load_state_dict(saved["model"])
    weights = flatten(model).tolist()
    end(handle)
    return weights


@pytest.mark.parametrize("n", [1, 3])
def test_at_another_world_size_the_mean_outlasts_a_later_load_of_the_model(folder, n):
    mean, _ = run(2, save_file, {"folder": folder})
    for weights in run(n, load_file, {"folder": folder}):
        assert weights == pytest.approx(mean, abs=1e-6)


def resume_in_memory():
    model, optimizer, handle = start()
    train(model, optimizer, range(SAVED_AT))
    first_weights = at_rank_0(lambda: copy.deepcopy(model.state_dict()))
    saved = copy.deepcopy(handle.state_dict(gather=False))
    end(handle)
    model, optimizer, handle = start()
    handle.load_state_dict(saved)
    return model, optimizer, handle, first_weights


@on_ranks(2, change=("reset", "other moments", "other weights", "reordered rows", "rate"))
def test_a_deliberate_load_directly_after_a_resume_applies(rank, n, change):
    model, optimizer, handle, first_weights = resume_in_memory()
    other_model, other_optimizer = build()
    if change == "other weights":
        model.load_state_dict(other_model.state_dict())
        assert torch.equal(flatten(model), flatten(other_model))
    elif change == "reordered rows":
        reordered = {name: tensor.flip(0) if tensor.dim() else tensor for name, tensor in first_weights.items()}
        model.load_state_dict(reordered)
        assert torch.equal(flatten(model), flatten(reordered.values()))
    elif change == "rate":
        moments, state = flatten_moments(optimizer), at_rank_0(optimizer.state_dict)
        state["param_groups"][0]["lr"] = 0.5
        optimizer.load_state_dict(state)
        assert optimizer.param_groups[0]["lr"] == 0.5
        assert torch.equal(flatten_moments(optimizer), moments)
    else:
        train(other_model, other_optimizer, range(2 * (change == "other moments")))
        optimizer.load_state_dict(copy.deepcopy(other_optimizer.state_dict()))
        torch.testing.assert_close(optimizer.state_dict()["state"], other_optimizer.state_dict()["state"])
    train(model, optimizer, range(SAVED_AT, 8))
    assert_equal_on_ranks(model)
    end(handle)


@on_ranks(2)
def test_after_the_first_step_a_load_of_the_checkpoints_model_applies(rank, n):
    model, optimizer, handle, first_weights = resume_in_memory()
    train(model, optimizer, [SAVED_AT])
    model.load_state_dict(first_weights)
    assert torch.equal(flatten(model), flatten(first_weights.values()))
    end(handle)


@on_ranks(2, changed=(0, -1), is_in_place=(False, True))
def test_other_weights_are_loaded_whole_although_some_equal_a_peers(rank, n, changed, is_in_place):
    model, optimizer, handle, weights = resume_in_memory()
    weights[[name for name, _ in model.named_parameters()][changed]] += 1
    state = model.state_dict() if is_in_place else copy.deepcopy(weights)
    for name, tensor in state.items():  # as torch.distributed.checkpoint does
        tensor.copy_(weights[name])
    model.load_state_dict(state)
    torch.testing.assert_close(model.state_dict(), weights, rtol=0, atol=0)
    train(model, optimizer, range(SAVED_AT, 8))
    assert_equal_on_ranks(model)
    end(handle)


@on_ranks(2)
def test_a_swap_returns_to_restored_weights_that_share_memory_with_their_checkpoint(rank, n):
    model, optimizer, handle = start()
    train(model, optimizer, range(SAVED_AT))
    handle.load_state_dict(handle.state_dict(gather=False))
    backup = copy.deepcopy(model.state_dict())
    model.load_state_dict(build()[0].state_dict())
    model.load_state_dict(backup)
    torch.testing.assert_close(model.state_dict(), backup, rtol=0, atol=0)
    end(handle)


@on_ranks(2)
def test_a_copy_of_a_resumed_model_does_not_keep_the_checkpoint_alive(rank, n):
    model, optimizer, handle, _ = resume_in_memory()
    average = copy.deepcopy(model)
    (replica,) = map(weakref.ref, restored_replicas)
    train(model, optimizer, [SAVED_AT])
    gc.collect()
    assert replica() is None
    average.load_state_dict(model.state_dict())
    end(handle)


@on_ranks(2, is_state_dict=(False, True))
def test_a_broadcast_directly_after_a_resume_applies(rank, n, is_state_dict):
    model, optimizer, handle, first_weights = resume_in_memory()
    pc.sync_params(pc.broadcast(), model.state_dict() if is_state_dict else model)
    assert torch.equal(flatten(model.state_dict().values()), flatten(first_weights.values()))
    train(model, optimizer, range(SAVED_AT, 8))
    assert_equal_on_ranks(model)
    end(handle)


@on_ranks(2)
def test_weights_that_are_read_in_place_after_the_handle_raise_before_the_first_update(rank, n):
    model, optimizer, handle, first_weights = resume_in_memory()
    for name, tensor in model.state_dict().items():  # as dcp.load({"model": model.state_dict()}) does
        tensor.copy_(first_weights[name])
    if rank == 1:
        with pytest.raises(pc.PipelineError, match=r"read into model.state_dict\(\) .* load the handle last"):
            train(model, optimizer, [SAVED_AT])
    dist.barrier()
    end(handle)
