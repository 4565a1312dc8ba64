"""Reads the stand-in GPUs' counters for this process, such as kernel launches, copies and NCCL calls."""

from __future__ import annotations

import os
from collections import Counter

import torch

from tests.cuda.standins.library import IS_ACTIVE, load_driver

HAS_COUNTERS = IS_ACTIVE and os.environ.get("STANDIN_DEVICES") != "1"
"""Whether tests may use the stand-ins' features. A single stand-in rehearses a real GPU, which has none of them."""


def read_counters() -> Counter[str]:
    """Return all counters; subtract two readings to measure a step.

    They include "launches", "copies", "host waits", "nccl launches", each NCCL function by its name,
    "nccl communicators", "nccl communicators alive", and "pinned" or "pageable" "bytes to host" and "bytes to device".
    """
    if not HAS_COUNTERS:
        raise RuntimeError("a real GPU has no counters; check HAS_COUNTERS, or mark the test with needs_standins")
    lines = load_driver().standin_describe_counters().decode().splitlines()
    return Counter({name: int(value) for value, name in (line.split(" ", 1) for line in lines)})


def list_contexts() -> list[int]:
    """Return the devices on which this process has a context."""
    return sorted(int(name.split()[-1]) for name in read_counters() if name.startswith("context: "))


def count_overlapping_launches() -> int:
    """Return the number of this process's NCCL launches that can overlap with work on the current CUDA stream.

    A launch counts if the current stream has not been made to wait for it.
    """
    awaited = load_driver().standin_count_jobs_before(torch.cuda.current_stream().cuda_stream)
    return read_counters()["nccl launches"] - awaited
