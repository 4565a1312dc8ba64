"""What checks on real ranks say when something is wrong, and the groups they use."""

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
"""The timeout of a group in which a rank waits in vain on purpose."""


def all_of(*parts: str) -> str:
    """A pattern for `match=`: every part is somewhere in the message."""
    return "".join(rf"(?=[\s\S]*{re.escape(part)})" for part in parts)


@contextlib.contextmanager
def complaining(complaints: list[str]) -> Iterator[None]:
    """Write down what the block complains of, and go on: a rank that stops in a table leaves the others waiting."""
    try:
        yield
    except AssertionError as error:
        complaints.append(str(error))


def new_group(timeout: timedelta = GROUP_TIMEOUT) -> dist.ProcessGroup:
    """Another group of all ranks."""
    return dist.new_group(timeout=timeout)


def trace_work(n: int, group: Any = None, rank: int | None = None) -> None:
    """A call on the group gives the right mean."""
    rank = dist.get_rank(group) if rank is None else rank
    got = RING({"w": torch.full((3,), 10.0**rank)}, group=group)["w"]
    right = sum(10.0**r for r in range(n)) / n
    assert bool((got - right).abs().max() <= n * oracle.eps(torch.float32) * 10.0**n), f"{got} is not {right}"


def equal(got: Any, want: Any, what: str) -> None:
    assert oracle.same_bits(got, want), f"{what}: got {got}, expected {want}"
