"""Tests that NCCL finds free memory when ptcollect connects, and that NCCL's errors keep their cause."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.engine.distributed.transfers import Transfer
from ptcollect.engine.distributed.transports.nccl import StreamOrderedTransport
from ptcollect.engine.distributed.transports.transport import Operation
from ptcollect.foundation.torch_internals import groups
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins.counters import read_counters
from tests.cuda.test_doctor_failures import BETWEEN, GRAPH_ERROR, fail_communicators
from tests.cuda.training import attach_to_new_model, train
from tests.gpu.devices import allow_aborts, needs_standins
from tests.gpu.placement import find_gpu

CACHED_BYTES = 32 << 20
OUT_OF_MEMORY = "Cuda failure 2 'out of memory'"
NO_SHARED_MEMORY = "Error while creating shared memory segment /dev/shm/nccl-Ab12Cd (size 9637888)"


def fill_cache():
    torch.empty(CACHED_BYTES, dtype=torch.uint8, device="cuda")


def count_connections():
    counters = read_counters()
    return counters["nccl communicators"] + counters["nccl p2p connections"]


def check_cache(rank, n):
    connects, is_emptied, post = [], [], Transfer.post

    def post_with_full_cache(transfer):
        fill_cache()
        before = count_connections()
        post(transfer)
        connects.append(count_connections() > before)
        is_emptied.append(torch.cuda.memory_reserved() < CACHED_BYTES)

    x = torch.full((64,), float(rank), device="cuda")
    with mock.patch.object(Transfer, "post", post_with_full_cache):
        for reducer in (pc.all_reduce(), pc.ring_reduce(), pc.all_to_all_avg()) * 2:
            assert reducer(x).tolist() == [1.0] * 64
    assert is_emptied == connects
    assert sum(connects) == 3  # the communicator, the ring's neighbors, and the opposite directions


@needs_standins("counters")
def test_the_cache_is_emptied_exactly_when_nccl_connects():
    run_on_gpus(3, check_cache, environment=EAGER)


def check_later_steps(rank, n):
    for adapter, pipeline in [("ddp", "sqrt8"), ("plain", "recipes.diloco(2)")]:
        model, optimizer, handle = attach_to_new_model(adapter, pipeline)
        train(model, optimizer, range(2))
        with mock.patch.object(torch.cuda, "empty_cache") as empty_cache:
            train(model, optimizer, range(2, 6))
        empty_cache.assert_not_called()
        handle.remove()


def test_later_training_steps_keep_the_cache():
    run_on_gpus(2, check_later_steps, environment=EAGER)


def build_legacy_error(kind, cause):
    """Return an error as torch's legacy NCCL backend raises it."""
    first = f"NCCL error in: NCCLUtils.cpp:93, unhandled {kind} error (run with NCCL_DEBUG=INFO for details)"
    return dist.DistBackendError(f"{first}, NCCL version 2.28.9\nnccl{kind}Error: Call failed.\nLast error:\n{cause}")


def fail_in(place, error):
    if place == "wait":
        operation = Operation("exchanging", 8, None, mock.Mock(side_effect=error))
        return mock.patch.object(StreamOrderedTransport, "exchange", return_value=[operation])
    return mock.patch.object(groups, place, side_effect=error)


def check_legacy_errors(rank, n):
    x = torch.ones(64, device="cuda")
    cases = [
        ("connect_device", "cuda", OUT_OF_MEMORY, "free some GPU memory"),
        ("wrap_backend", "system", NO_SHARED_MEMORY, "--shm-size"),
        ("wait", "cuda", "Cuda failure 999 'unknown error'", "NCCL_DEBUG=WARN"),
    ]
    for place, kind, cause, fix in cases:
        error = build_legacy_error(kind, cause)
        with fail_in(place, error), pytest.raises(pc.PeerLostError, match="NCCL failed on this rank") as caught:
            pc.ring_reduce()(x)
        assert f"Last error: {cause}" in str(caught.value)
        assert fix in str(caught.value)
        assert "may have exited" not in str(caught.value)
        assert caught.value.__cause__ is error
        dist.barrier(device_ids=[find_gpu(rank)])

    error = build_legacy_error("system", "socketProgress: Connection closed by remote peer")
    with fail_in("wait", error), pytest.raises(pc.PeerLostError, match="Last error: socketProgress") as caught:
        pc.ring_reduce()(x)
    assert "NCCL failed on this rank" not in str(caught.value)


def test_local_errors_of_the_legacy_backend_show_their_cause_and_blame_no_peer():
    run_on_gpus(2, check_legacy_errors, environment=EAGER)


def check_nccl_error(rank, n, variable, cause, fix):
    os.environ[variable] = cause
    with pytest.raises(RuntimeError, match="NCCL failed on this rank") as caught:
        pc.ring_reduce()(torch.ones(64, device="cuda"))
    assert isinstance(caught.value, pc.PeerLostError) == isinstance(caught.value.__cause__, dist.DistError)
    assert cause in str(caught.value.__cause__)
    assert cause in str(caught.value)
    assert fix in str(caught.value)
    assert "may have exited" not in str(caught.value)


@needs_standins("STANDIN_FAIL_INIT and STANDIN_FAIL_LAUNCH")
@pytest.mark.parametrize(
    ("variable", "cause", "fix"),
    [
        ("STANDIN_FAIL_INIT", OUT_OF_MEMORY, "free some GPU memory"),
        ("STANDIN_FAIL_LAUNCH", NO_SHARED_MEMORY, "--shm-size"),
    ],
)
def test_an_error_inside_nccl_reaches_the_caller_with_its_cause_and_the_fix(variable, cause, fix):
    run_on_gpus(2, check_nccl_error, environment=EAGER, variable=variable, cause=cause, fix=fix)


def check_graph_file(rank, n):
    allow_aborts()
    model, optimizer, _ = attach_to_new_model("ddp", "sqrt8")
    with fail_communicators(BETWEEN, GRAPH_ERROR), pytest.raises(RuntimeError, match="NCCL_GRAPH_FILE") as caught:
        train(model, optimizer, range(1))
    assert "may have exited" not in str(caught.value)


@needs_standins("STANDIN_FAIL_INIT")
def test_attach_names_the_graph_file_that_refuses_a_communicator_and_blames_no_peer():
    run_on_gpus(4, check_graph_file, nodes=2, environment=EAGER)
