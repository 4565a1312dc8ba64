"""`GraphUsers`: the CUDA graphs that may replay the launches of an NCCL communicator.

NCCL's abort and shutdown return only after these graphs are destroyed (``commDestroySync``; pytorch#115388).
"""

from __future__ import annotations

import gc
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import torch

from ptcollect.foundation.heap import list_instances
from ptcollect.foundation.leaves.events import is_capturing

_STREAMS_PER_POOL = 32
_MAX_IMMORTALS = 10_000  # Python 3.12 freezes a few hundred objects by itself; torch alone has far more than this


class GraphUsers:
    """Tracks all graphs that existed during a captured launch, because older torch cannot name the capturing one."""

    def __init__(self) -> None:
        self.have_captured = False
        self._graphs: WeakSet[Any] = WeakSet()
        self._is_hidden = False  # by ``gc.freeze()``, or because C++ code captures

    def note_capture(self) -> bool:
        """Record the capture of the current stream, and return whether there is one."""
        if not is_capturing():
            return False
        graphs = list_instances(torch.cuda.CUDAGraph)
        self._graphs.update(graphs)
        if (capturing := _find_capturing_graph()) is not None:
            self._graphs.add(capturing)
        elif not self._is_hidden:  # counting the frozen objects is slow
            self._is_hidden = not graphs or gc.get_freeze_count() > _MAX_IMMORTALS
        self.have_captured = True
        return True

    @property
    def may_be_alive(self) -> bool:
        """Whether closing the communicator could wait for a graph."""
        return self._is_hidden or bool(self._graphs)


def _find_capturing_graph() -> Any:
    """Return the graph that the current stream captures, or None if torch cannot tell or C++ code owns it."""
    kind: Any = torch.cuda.CUDAGraph
    with suppress(AttributeError, RuntimeError):
        graph = kind.get_currently_capturing_graph()
        return graph if isinstance(graph, kind) else None
    return None


def record_replay_events(device: torch.device) -> list[Any]:
    """Return events that follow the queued replays, in whichever of torch's streams they run.

    ``torch.cuda.synchronize`` would wait forever for a replay that a peer never launches.
    """
    cuda: Any = torch.cuda
    lowest, highest = cuda.Stream.priority_range()
    streams = [cuda.current_stream(device), cuda.default_stream(device)]
    for priority in range(highest, lowest + 1):  # torch hands out the streams of each pool in turn
        streams += [cuda.Stream(device, priority) for _ in range(_STREAMS_PER_POOL)]
    return [stream.record_event() for stream in streams]
