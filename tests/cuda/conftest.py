"""Requires CUDA for tests/cuda: the stand-in (emulated) GPUs, or one real GPU."""

import os

import pytest

from tests.gpu.devices import DEVICE, LIKE_REAL_GPU

os.environ["HF_HUB_OFFLINE"] = "1"  # it is read on import
collect_ignore = ["standins"]  # --doctest-modules would import them
if LIKE_REAL_GPU:
    collect_ignore.append("test_gpu_report.py")  # on a GPU, `make gpu-report` is that test


def pytest_collect_file():
    if DEVICE != "cuda":
        raise pytest.UsageError(
            "tests/cuda needs CUDA: make test-gpu, make test-cuda, or tests/cuda/standins/run -m pytest"
        )
