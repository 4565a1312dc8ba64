"""Runs a test on ranks with a device: the emulated one, or with GPU_TESTS_ON=cuda real or stand-in GPUs and NCCL."""

import contextlib
import os

import pytest
import torch
import torch.distributed as dist

from tests.cuda.standins import findings, library
from tests.cuda.standins.counters import list_contexts
from tests.support import emulated_gpu, emulated_nccl, ranks

DEVICE = os.environ.get("GPU_TESTS_ON", emulated_gpu.DEVICE)
EMULATED = DEVICE == emulated_gpu.DEVICE
ON_STANDINS = DEVICE == "cuda" and library.IS_ACTIVE
emulated_only = pytest.mark.skipif(not EMULATED, reason="reads the emulation's counters")


def run_on_device(n, function, backend="nccl", environment=None, ends=None, **arguments):
    """Return ``function(rank, n, **arguments)`` of each rank. A finding of the stand-ins fails the test.

    With ``backend=None``, the function selects its GPU and creates its group. `environment` is set before CUDA starts.
    """
    arguments |= {"function": function, "backend": backend, "environment": environment or {}}
    try:
        return ranks.run(n, _run_rank, arguments, group=False, ends=ends, new=True)
    finally:
        ranks.discard(n)


def _run_rank(rank, n, function, backend, environment, **arguments):
    os.environ.update(environment)
    if backend is not None:
        _connect(rank, n, backend)
    result = function(rank, n, **arguments)
    assert not emulated_gpu.hazards, dict(emulated_gpu.hazards)
    if ON_STANDINS and len(contexts := list_contexts()) == 1:  # the stand-ins report a second one themselves
        assert contexts == [rank % torch.cuda.device_count()], f"rank {rank} has contexts on GPUs {contexts}"
    return result


def _connect(rank, n, backend):
    if EMULATED:
        emulated_nccl.install(backend)
    elif DEVICE == "cuda":
        torch.cuda.set_device(rank % torch.cuda.device_count())
        if n > torch.cuda.device_count():  # NCCL refuses ranks on one GPU unless they seem to be on different hosts
            os.environ |= {"NCCL_HOSTID": f"host {rank}", "NCCL_SOCKET_IFNAME": "lo"}
    dist.init_process_group({"cuda": f"cpu:gloo,cuda:{backend}", "cpu": "gloo"}.get(DEVICE, emulated_nccl.BACKEND))


def allow_aborts():
    """Return a context in which ranks may abort unfinished launches, as they must after a failure."""
    return findings.capture("early abort")


def enter_new_stream():
    if DEVICE == "cpu":
        return contextlib.nullcontext()
    module = torch.get_device_module(DEVICE)
    return module.stream(module.Stream())
