"""Describes the machine and its software, and runs the device tests on it."""

from __future__ import annotations

import importlib.util
import os
import platform
import re
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import torch

import ptcollect as pc
from benchmarks import ROOT
from benchmarks.report.ranks import PartError

_NCCL_SETTINGS = (
    "ALGO BLOCKING_WAIT BUFFSIZE COLLNET_ENABLE CROSS_NIC CUMEM_ENABLE DEBUG IB_DISABLE IB_GID_INDEX IB_HCA "
    "LAUNCH_ORDER_IMPLICIT MAX_CTAS MAX_NCHANNELS MIN_CTAS MIN_NCHANNELS NET NET_GDR_LEVEL NET_PLUGIN NSOCKS_PERTHREAD "
    "NVLS_ENABLE P2P_DISABLE P2P_LEVEL PROTO SHM_DISABLE SOCKET_FAMILY SOCKET_IFNAME SOCKET_NTHREADS"
)
_SHOWN_VARIABLES = (
    "CUDA_VISIBLE_DEVICES",
    *(f"NCCL_{name}" for name in _NCCL_SETTINGS.split()),
    "PTCOLLECT_CONNECTIONS",
    "PTCOLLECT_KERNELS",
    "PTCOLLECT_SHARED_MEMORY",
    "PYTORCH_ALLOC_CONF",
    "PYTORCH_CUDA_ALLOC_CONF",
    "PYTORCH_HIP_ALLOC_CONF",
    "TORCH_NCCL_AVOID_RECORD_STREAMS",
    "TORCH_NCCL_BLOCKING_WAIT",
    "TORCH_NCCL_HIGH_PRIORITY",
    "TORCH_NCCL_TRACE_BUFFER_SIZE",
    "TORCH_NCCL_USE_COMM_NONBLOCKING",
)
"""Users publish the report, and any other variable may hold a secret, as ``PTCOLLECT_TOKEN`` does."""


def describe_environment(device_type: str) -> str:
    """Describe the machine. This launches nothing, because a context would take memory from the rank on GPU 0."""
    revision = _read_output("git", "-C", str(ROOT), "describe", "--always", "--dirty") or "unknown"
    cpu = re.search(r"Model name:\s*(.+)", _read_output("lscpu"))
    lines = [
        f"ptcollect {pc.__version__}, revision {revision}",
        f"Python {platform.python_version()}, torch {torch.__version__}, {platform.platform()}",
        f"CPU: {cpu[1] if cpu else platform.machine()}, {os.cpu_count()} logical cores",
    ]
    if Path("/dev/shm").is_dir():
        lines.append(f"/dev/shm: {shutil.disk_usage('/dev/shm').free / 1e9:.2f} GB free")
    lines += [f"{name}={os.environ[name]}" for name in _SHOWN_VARIABLES if name in os.environ]
    return "\n".join(lines + (_describe_gpus() if device_type == "cuda" else []))


def _describe_gpus() -> list[str]:
    toolkit = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}"
    names = ((each.name or "", each.version) for each in metadata.distributions())
    triton = next((version for name, version in names if re.fullmatch(r"(pytorch.)?triton(.rocm)?", name)), "missing")
    lines = [f"{toolkit}, NCCL {'.'.join(map(str, torch.cuda.nccl.version()))}, Triton {triton}"]
    for index in range(torch.cuda.device_count()):
        gpu = torch.cuda.get_device_properties(index)
        lines.append(f"GPU {index}: {gpu.name}, {gpu.total_memory / 1e9:.0f} GB, capability {gpu.major}.{gpu.minor}")
    queries = [
        "--query-gpu=driver_version,pcie.link.gen.max,pcie.link.width.max --format=csv",
        "topo -m",
        "topo -p2p r",
    ]
    outputs = (_read_output("nvidia-smi", *query.split()).partition("Legend")[0].rstrip() for query in queries)
    return lines + [re.sub(r"\x1b\[\d*m", "", output) for output in outputs if output]  # without its underlining


def _read_output(*command: str) -> str:
    """Return what `command` prints, or nothing if it is missing or fails."""
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=20).stdout.rstrip()
    except (OSError, subprocess.SubprocessError):
        return ""


def run_device_tests(path: str, device_type: str) -> str:
    """Run pytest on `path`, and show and return its output. The project's settings end a test that hangs.

    Raises:
        PartError: pytest is missing, or a test failed.
    """
    if importlib.util.find_spec("pytest") is None:
        raise PartError(
            "The device tests need pytest and ptcollect's test extra; make test-gpu installs pytest and runs "
            f"them. To run them from the report, first run: {sys.executable} -m pip install -e '.[test]'"
        )
    # A rank that prints fails its test.
    variables = {name: value for name, value in os.environ.items() if not name.startswith("NCCL_DEBUG")}
    variables |= {"GPU_TESTS_ON": device_type, "PYTHONUNBUFFERED": "1"}
    command, lines = [sys.executable, "-m", "pytest", "--tb=short", path], []
    with subprocess.Popen(
        command, cwd=ROOT, env=variables, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as process:
        for line in process.stdout:
            print(line, end="", flush=True)
            lines.append(line)
    if process.returncode:
        raise PartError(f"pytest exited with code {process.returncode}.\n{''.join(lines)}")
    return "".join(lines)
