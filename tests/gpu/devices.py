"""Runs a test on ranks with a device: the emulated one, or with GPU_TESTS_ON=cuda real GPUs and NCCL."""

import contextlib
import os

import pytest
import torch
import torch.distributed as dist

from tests.support import emulated_gpu, emulated_nccl, ranks

DEVICE = os.environ.get("GPU_TESTS_ON", emulated_gpu.DEVICE)
EMULATED = DEVICE == emulated_gpu.DEVICE
emulated_only = pytest.mark.skipif(not EMULATED, reason="reads the emulation's counters")


def run_on_device(n, function, backend="nccl", **arguments):
    """Return ``function(rank, n, **arguments)`` of each rank. A stream hazard fails the test."""
    try:
        return ranks.run(n, _run_rank, {"function": function, "backend": backend, **arguments}, group=False, new=True)
    finally:
        ranks.discard(n)


def _run_rank(rank, n, function, backend, **arguments):
    if EMULATED:
        emulated_nccl.install(backend)
    elif DEVICE == "cuda":
        torch.cuda.set_device(rank % torch.cuda.device_count())
        if n > torch.cuda.device_count():  # NCCL refuses ranks on one GPU unless they seem to be on different hosts
            os.environ |= {"NCCL_HOSTID": f"host {rank}", "NCCL_SOCKET_IFNAME": "lo"}
    dist.init_process_group({"cuda": f"cpu:gloo,cuda:{backend}", "cpu": "gloo"}.get(DEVICE, emulated_nccl.BACKEND))
    result = function(rank, n, **arguments)
    assert not emulated_gpu.hazards, dict(emulated_gpu.hazards)
    return result


def enter_new_stream():
    if DEVICE == "cpu":
        return contextlib.nullcontext()
    module = torch.get_device_module(DEVICE)
    return module.stream(module.Stream())
