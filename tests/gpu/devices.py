"""Runs multi-rank tests on an accelerator device.

By default, the device is emulated. With GPU_TESTS_ON=cuda, the tests use CUDA and NCCL, either on real GPUs or on the
emulated CUDA driver in tests/cuda/standins.
"""

import contextlib
import gc
import os
import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from tests.cuda.cpp_warnings import hide_cpp_errors
from tests.cuda.preloading import preload_modules
from tests.cuda.standins import findings, library
from tests.cuda.standins.counters import HAS_COUNTERS, list_contexts
from tests.gpu.placement import find_gpu, share_gpus_if_few
from tests.support import emulated_gpu, emulated_nccl, ranks

DEVICE = os.environ.get("GPU_TESTS_ON", emulated_gpu.DEVICE)
EMULATED = DEVICE == emulated_gpu.DEVICE
ON_STANDINS = DEVICE == "cuda" and library.IS_ACTIVE
COUNTS_WAITS = EMULATED or HAS_COUNTERS
IS_REAL_GPU = DEVICE == "cuda" and not ON_STANDINS
LIKE_REAL_GPU = DEVICE == "cuda" and not HAS_COUNTERS
"""Whether the tests run as on a real GPU: on one, or in a rehearsal on a single stand-in."""

needs_counters = pytest.mark.skipif(not COUNTS_WAITS, reason="needs the emulation or the stand-ins: counts host waits")
needs_streams = pytest.mark.skipif(DEVICE == "cpu", reason="needs a stream-ordered backend")
reuses_ranks = pytest.mark.usefixtures("_reused_ranks")
"""Marks tests that need no new processes and leave nothing behind in them. On a real GPU, such tests of a file share
their ranks, which saves each the start of CUDA, cuBLAS and NCCL."""

if DEVICE == "cuda":
    preload_modules()


def needs_standins(feature):
    """Mark a test of tests/cuda that cannot run on one real GPU, because it needs `feature`."""
    return pytest.mark.skipif(not HAS_COUNTERS, reason=f"needs the stand-ins: {feature}")


def emulated_only(test):
    """Mark a test that cannot run on the stand-ins or on real GPUs."""
    skip = pytest.mark.skipif(not EMULATED, reason="replaces parts of the emulation")
    return pytest.mark.emulation(skip(test))


def run_on_device(n, function, backend="nccl", environment=None, *, ends=None, may_abort=(), new=False, **arguments):
    """Return ``function(rank, n, **arguments)`` of each rank. Any problem that the GPU emulator detects fails the test.

    With ``backend=None``, the function selects its GPU and creates its group. `environment` is set before CUDA starts.
    With `new`, the ranks serve only this call, even under `reuses_ranks`. For `ends` and `may_abort`, see `ranks.run`.
    """
    if EMULATED and not emulated_gpu.IS_SUPPORTED:
        pytest.skip(emulated_gpu.UNSUPPORTED_REASON)
    arguments |= {"function": function, "backend": backend, "environment": environment or {}}
    options = {"group": False, "ends": ends, "may_abort": may_abort}
    if LIKE_REAL_GPU and ranks.REUSE_RANKS in os.environ and not new:
        ranks.renew_store(n)
        return ranks.run(n, _run_reused_rank, arguments, **options)
    try:
        return ranks.run(n, _run_rank, arguments, new=True, **options)
    finally:
        ranks.discard(n)


def _run_reused_rank(rank, n, **arguments):
    with mock.patch.dict(os.environ):
        result = _run_rank(rank, n, **arguments)
    warnings.filterwarnings("ignore", ".* that the ranks have not averaged")  # a test need not finish its handles
    if dist.is_initialized():
        dist.destroy_process_group()
    torch.cuda.synchronize()  # the process is stopped until the next test
    gc.collect()  # a destructor that calls CUDA could break a capture of that test
    return result


def _run_rank(rank, n, function, backend, environment, **arguments):
    if ON_STANDINS and backend is not None:  # Triton is slow here, so tests/gpu uses it only where a test asks
        os.environ.setdefault("PTCOLLECT_KERNELS", "0")
    os.environ.update(environment)
    # torch warns if the first kernel of autograd's thread is one of cuBLAS, and then sets the context itself.
    warnings.filterwarnings("ignore", "Attempting to run cuBLAS, but there was no current CUDA context")
    if backend is not None:
        _connect(rank, n, backend)
    result = function(rank, n, **arguments)
    if HAS_COUNTERS and len(contexts := list_contexts()) == 1:  # the stand-ins report a second one themselves
        assert contexts == [find_gpu(rank)], f"rank {rank} has contexts on GPUs {contexts}"
    return result


def _connect(rank, n, backend):
    if EMULATED:
        emulated_nccl.install(backend)
    elif DEVICE == "cuda":
        share_gpus_if_few()
        torch.cuda.set_device(find_gpu(rank))
    dist.init_process_group({"cuda": f"cpu:gloo,cuda:{backend}", "cpu": "gloo"}.get(DEVICE, emulated_nccl.BACKEND))


def allow_aborts():
    """Allow this process to abort unfinished NCCL operations without failing the test.

    Injected failures cause such aborts. The setting stays in effect, because another thread may abort later.
    Over sockets, an abort can make torch's watchdog end the peers, so the test also names them in `may_abort`.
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
    if not COUNTS_WAITS:
        return
    places += emulated_gpu.syncs.elements()
    # DDP waits for its own timers, in its first ten steps.
    places += [str(wait) for wait in waits if wait.stack and not wait.stack[0].startswith("parallel/distributed.py")]


def enter_new_stream():
    if DEVICE == "cpu":
        return contextlib.nullcontext()
    module = torch.get_device_module(DEVICE)
    return module.stream(module.Stream())
