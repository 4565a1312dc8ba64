"""Assertion helpers and process groups for tests on real ranks."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support import oracle
from tests.support.ranks import GROUP_TIMEOUT

SYNC = pc.chain(pc.bucketize(64), pc.compress("bf16"), pc.ring_reduce(), pc.scale(2.0))
RING = pc.ring_reduce()


SHORT = timedelta(seconds=3)
"""The process group timeout for tests in which a rank is meant to time out."""


def all_of(*parts: str) -> str:
    """Return a regex for `match=` that requires all `parts` to occur in the message, in any order."""
    return "".join(rf"(?=[\s\S]*{re.escape(part)})" for part in parts)


@contextlib.contextmanager
def collect_assertion_errors(complaints: list[str]) -> Iterator[None]:
    """Append an `AssertionError` from the block to `complaints` instead of raising it.

    A rank that stopped partway through a list of cases would leave its peers waiting.
    """
    try:
        yield
    except AssertionError as error:
        complaints.append(str(error))


def new_group(timeout: timedelta = GROUP_TIMEOUT) -> dist.ProcessGroup:
    """Create a new process group that contains all ranks."""
    return dist.new_group(timeout=timeout)


def assert_group_averages(n: int, group: Any = None, rank: int | None = None) -> None:
    """Assert that the group is usable, by checking that a ring all-reduce on it returns the correct mean."""
    rank = dist.get_rank(group) if rank is None else rank
    got = RING({"w": torch.full((3,), 10.0**rank)}, group=group)["w"]
    right = sum(10.0**r for r in range(n)) / n
    assert bool((got - right).abs().max() <= n * oracle.eps(torch.float32) * 10.0**n), f"{got} is not {right}"


def equal(got: Any, want: Any, what: str) -> None:
    assert oracle.same_bits(got, want), f"{what}: got {got}, expected {want}"
