"""A fake process group in which one process acts as rank 0 of n, and receives its own messages back.

The peers appear to pass the same pytree, so the consistency check passes and every exchange completes at once. A call
then costs only the library's own work, plus one copy of the sent data.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any
from unittest import mock

import pytest
import torch.distributed as dist
import torch.testing._internal.distributed.fake_pg  # noqa: F401  (it makes the backend "fake" known)
from torch import Tensor

from ptcollect.engine.distributed.transports import choice
from ptcollect.foundation.torch_internals import groups


@dataclass
class Posted:
    """The sizes in bytes of the sends, receives and collectives that the library has posted."""

    sends: list[int] = field(default_factory=list)
    """Bytes of each message."""
    receives: list[int] = field(default_factory=list)
    collectives: list[int] = field(default_factory=list)


class _Done:
    """A stub for a `dist.Work` that has already completed."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True


class _Echo:
    """A stub for the `dist.ProcessGroupGloo` methods that the engine uses. It copies sends into pending receives."""

    def __init__(self, posted: Posted) -> None:
        self.posted = posted
        self.waiting: dict[int, list[Tensor]] = {}

    def recv(self, tensors: Sequence[Tensor], peer: int, tag: int) -> _Done:
        (tensor,) = tensors
        self.posted.receives.append(tensor.nbytes)
        ctypes.memset(tensor.data_ptr(), 0, tensor.nbytes)
        self.waiting.setdefault(tag // 2, []).append(tensor)  # the lowest bit is the direction
        return _Done()

    def send(self, tensors: Sequence[Tensor], peer: int, tag: int) -> _Done:
        (tensor,) = tensors
        self.posted.sends.append(tensor.nbytes)
        if self.waiting.get(tag // 2):
            place = self.waiting[tag // 2].pop(0)
            # Not by torch, so that nothing of this shows when torch's operations are counted.
            ctypes.memmove(place.data_ptr(), tensor.data_ptr(), min(place.nbytes, tensor.nbytes))
        return _Done()

    def allreduce(self, tensors: Sequence[Tensor], options: Any) -> _Done:
        self.posted.collectives.append(tensors[0].nbytes)
        return _Done()


@contextmanager
def echo_group(n: int) -> Iterator[Posted]:
    """Initialize a fake default process group of `n` ranks, and yield the record of the posted operations."""
    if not hasattr(dist, "HashStore"):
        pytest.skip("needs torch's HashStore")
    posted = Posted()
    echo = _Echo(posted)
    dist.init_process_group("fake", store=dist.HashStore(), rank=0, world_size=n)
    try:
        with (
            mock.patch.dict(os.environ, PTCOLLECT_SHARED_MEMORY="0"),
            mock.patch.object(choice, "_survey_ranks", return_value=(False, False)),
            mock.patch.object(groups, "connect_gloo", return_value=echo),
            mock.patch.object(groups, "backends", return_value={"cpu": "gloo"}),
        ):
            yield posted
    finally:
        echo.posted = Posted()  # closing the connections posts receives too
        dist.destroy_process_group()
