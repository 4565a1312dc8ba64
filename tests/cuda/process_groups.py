"""Runs a test function on several ranks, each with a GPU and with NCCL set up as in a training script."""

import contextlib
import os
import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from tests.gpu.devices import LIKE_REAL_GPU, run_on_device
from tests.gpu.placement import find_gpu, share_gpus_if_few
from tests.support.ranks import GROUP_TIMEOUT

EAGER = {"PTCOLLECT_KERNELS": "0"}
"""An `environment` without Triton, whose compiler and interpreter take most of the time of a test."""
HAS_LEGACY_NCCL = dist.ProcessGroupNCCL is not getattr(dist, "ProcessGroupNCCL2", None)
"""The wheels of torch 2.16 have only nccl2, under both names."""
RECORDING = {"TORCH_NCCL_TRACE_BUFFER_SIZE": "2000"} if torch.__version__ < "2.11" else {}
"""An `environment` that switches the flight recorder on where it is off by default."""
FRAMEWORK_NODES = 2 if LIKE_REAL_GPU else 1
"""The `nodes` for two ranks of a framework, which expects a GPU for each rank of a node."""
needs_nccl2 = pytest.mark.skipif(not hasattr(dist, "ProcessGroupNCCL2"), reason="this torch has only one NCCL backend")
NCCL2, LAZY_NCCL = (pytest.param(name, marks=needs_nccl2) for name in ("nccl2", "nccl-lazy"))
LEGACY_NCCL = pytest.param(
    "nccl-legacy", marks=[needs_nccl2, pytest.mark.skipif(not HAS_LEGACY_NCCL, reason="not in this torch")]
)


def run_on_gpus(
    n, function, *, backend="nccl", nodes=1, environment=None, ends=None, may_abort=(), new=False, **arguments
):
    """Run ``function(rank, n, **arguments)`` in `n` processes on GPUs, and return each rank's result.

    The test fails if a rank raises, warns, prints or hangs, or if the GPU emulator detects a problem.

    Args:
        n: the world size, at most 4. Rank r has GPU r, unless there are fewer GPUs.
        function: a function that can be imported by its name.
        backend: the backend of the default process group, which is destroyed afterwards. With None, no group is
            created and CUDA is not initialized.
        nodes: the number of nodes that the launcher's environment variables describe.
        environment: variables to set on the ranks before CUDA starts.
        ends: the ranks that exit inside the function, with their exit codes.
        may_abort: the ranks that torch's watchdog may end after a peer's failure.
        new: whether the processes must be new even under `reuses_ranks`.
        **arguments: more arguments of the function.
    """
    options = {"backend": None, "environment": environment, "ends": ends, "may_abort": may_abort, "new": new}
    return run_on_device(n, _run_rank, **options, task=(function, arguments), group_backend=backend, nodes=nodes)


def _run_rank(rank, n, task, group_backend, nodes):
    function, arguments = task
    node, local_rank = divmod(rank, n // nodes)
    os.environ.update(GROUP_RANK=str(node), LOCAL_RANK=str(local_rank), LOCAL_WORLD_SIZE=str(n // nodes))
    share_gpus_if_few()
    if group_backend is None:
        return function(rank, n, **arguments)
    connect(group_backend)
    result = function(rank, n, **arguments)
    if dist.is_initialized():
        dist.destroy_process_group()
    return result


def connect(backend="nccl", *, eager=False, **options):
    """Select this rank's GPU, create the default group and return the device. `eager` passes ``device_id``."""
    device = torch.device("cuda", find_gpu(int(os.environ["RANK"])))
    torch.cuda.set_device(device)
    if not HAS_LEGACY_NCCL and int(os.environ["LOCAL_RANK"]) != device.index:
        eager = True  # nccl2 would connect on GPU LOCAL_RANK, but the nodes of a test share one machine
    dist.init_process_group(backend, device_id=device if eager else None, **{"timeout": GROUP_TIMEOUT, **options})
    return device


@contextlib.contextmanager
def keep_driver_unstarted():
    """Let frameworks detect GPUs on import through NVML, because initializing the CUDA driver would break forks."""
    with (
        mock.patch.dict(os.environ, PYTORCH_NVML_BASED_CUDA_CHECK="1"),
        mock.patch("torch._C._accelerator_getAccelerator", return_value=torch.device("cuda")),  # 2.6 asks the driver
        warnings.catch_warnings(),
    ):
        warnings.simplefilter("ignore")  # warnings of the frameworks' dependencies
        yield
