"""Stops the device tests with one message if they are meant for real GPUs, and torch can use none."""

import subprocess
import sys

import pytest
import torch

from tests.gpu.devices import IS_REAL_GPU


def pytest_sessionstart(session):
    is_worker = hasattr(session.config, "workerinput")  # xdist's main process has checked
    if is_worker or not IS_REAL_GPU:
        return
    # In another process, because the ranks are forks of this one. A kernel also shows a build that lacks this GPU.
    command = [sys.executable, "-c", "import torch; torch.ones(1, device='cuda').item()"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        errors = [line for line in result.stderr.splitlines() if "Error: " in line]
        cause = errors[-1] if errors else f"exit code {result.returncode}"
        raise pytest.UsageError(
            f"torch {torch.__version__} cannot use a GPU ({cause}). Name the Python that you train with: "
            "make test-gpu PYTHON=/path/to/python"
        )
