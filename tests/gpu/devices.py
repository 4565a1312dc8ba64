"""Runs multi-rank tests on an accelerator device.

By default, the device is emulated. With GPU_TESTS_ON=cuda, the tests use CUDA and NCCL, either on real GPUs or on the
emulated CUDA driver in tests/cuda/standins.
"""

import contextlib
import os

import pytest
import torch
import torch.distributed as dist

from tests.cuda.cpp_warnings import hide_cpp_errors
from tests.cuda.preloading import preload_modules
from tests.cuda.standins import findings, library
from tests.cuda.standins.counters import list_contexts
from tests.support import emulated_gpu, emulated_nccl, ranks

DEVICE = os.environ.get("GPU_TESTS_ON", emulated_gpu.DEVICE)
EMULATED = DEVICE == emulated_gpu.DEVICE
ON_STANDINS = DEVICE == "cuda" and library.IS_ACTIVE
COUNTS_WAITS = EMULATED or ON_STANDINS
IS_REAL_GPU = DEVICE == "cuda" and not ON_STANDINS
needs_counters = pytest.mark.skipif(not COUNTS_WAITS, reason="needs the emulation or the stand-in GPUs")

if ON_STANDINS:
    preload_modules()


def emulated_only(test):
    """Mark a test that cannot run on the stand-ins or on real GPUs."""
    skip = pytest.mark.skipif(not EMULATED, reason="replaces parts of the emulation")
    return pytest.mark.emulation(skip(test))


def run_on_device(n, function, backend="nccl", environment=None, ends=None, **arguments):
    """Return ``function(rank, n, **arguments)`` of each rank. Any problem that the GPU emulator detects fails the test.

    With ``backend=None``, the function selects its GPU and creates its group. `environment` is set before CUDA starts.
    """
    if EMULATED and not emulated_gpu.IS_SUPPORTED:
        pytest.skip(emulated_gpu.UNSUPPORTED_REASON)
    arguments |= {"function": function, "backend": backend, "environment": environment or {}}
    try:
        return ranks.run(n, _run_rank, arguments, group=False, ends=ends, new=True)
    finally:
        ranks.discard(n)


def _run_rank(rank, n, function, backend, environment, **arguments):
    if ON_STANDINS and backend is not None:  # Triton is slow here, so tests/gpu uses it only where a test asks
        os.environ.setdefault("PTCOLLECT_KERNELS", "0")
    os.environ.update(environment)
    if backend is not None:
        _connect(rank, n, backend)
    result = function(rank, n, **arguments)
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
    """Allow this process to abort unfinished NCCL operations without failing the test.

    Injected failures cause such aborts. The setting stays in effect, because another thread may abort later.
    """
    findings.ignore("early abort")
    if DEVICE == "cuda":  # NCCL's watchdog may log the aborted launches
        hide_cpp_errors()


@contextlib.contextmanager
def record_host_waits():
    """Yield a list that, on exit, holds the code location of each host-device synchronization.

    The list stays empty unless `COUNTS_WAITS` is true.
    """
    places = []
    emulated_gpu.syncs.clear()
    with findings.capture("host wait") as waits:
        yield places
    places += emulated_gpu.syncs.elements()
    # DDP waits for its own timers, in its first ten steps.
    places += [str(wait) for wait in waits if wait.stack and not wait.stack[0].startswith("parallel/distributed.py")]


def enter_new_stream():
    if DEVICE == "cpu":
        return contextlib.nullcontext()
    module = torch.get_device_module(DEVICE)
    return module.stream(module.Stream())
