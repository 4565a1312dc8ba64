"""Requires the stand-in (emulated) GPUs for tests/cuda, whose tests read the emulator's counters."""

import os

import pytest

from tests.gpu.devices import ON_STANDINS

os.environ["HF_HUB_OFFLINE"] = "1"  # it is read on import
collect_ignore = ["standins"]  # --doctest-modules would import them


def pytest_collect_file():
    if not ON_STANDINS:
        raise pytest.UsageError(
            "tests/cuda needs the stand-in GPUs: make test-cuda, or tests/cuda/standins/run -m pytest"
        )
