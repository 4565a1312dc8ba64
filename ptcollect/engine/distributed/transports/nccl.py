"""The transport for device tensors over NCCL or XCCL. Waiting only orders streams; the backend enforces timeouts.

Two communicators that run at once need ``NCCL_LAUNCH_ORDER_IMPLICIT=1``. Before CUDA 12.3, that setting keeps them from
overlapping. In a CUDA graph it does so before driver 12.9 or NCCL 2.27, so a replay can be slower than an eager step.
With ``check="first"`` or ``"off"``, a peer's failure can raise one call later.
"""

from __future__ import annotations

import ctypes
import gc
import re
import time
from collections.abc import Mapping, Sequence
from concurrent import futures
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d as c10d  # P2POp rejects a dist.isend that a profiler has wrapped

from ptcollect.engine.call.metrics import process_meter
from ptcollect.engine.distributed.threads import fulfil, in_thread
from ptcollect.engine.distributed.transports.transport import BackendTransport, Operation
from ptcollect.foundation.heap import list_instances
from ptcollect.foundation.leaves.events import is_capturing, record_event, select_device
from ptcollect.foundation.torch_internals import groups
from ptcollect.foundation.torch_internals.batches import PrivateP2POp, close_failed_batch

_SETTLE_SECONDS = 10.0


class StreamOrderedTransport(BackendTransport):
    """A `Transport` over NCCL or XCCL, on which waiting only orders the streams of `device`.

    Tags are ignored, so all ranks must launch their operations in the same order. The transport keeps an operation's
    tensors until the current stream has waited for it, or the communicator has been aborted. That stream can then reuse
    their memory at once.
    """

    def __init__(self, name: str, backend: Any, device: torch.device, timeout: timedelta) -> None:
        super().__init__(backend, timeout)
        self.name, self.device = name, device
        self._group: Any = None  # around the backend, from the first exchange on
        self._has_launched = False  # since the last commit, outside a capture
        self._committed: list[Any] = []  # events
        self._settle_seconds = _SETTLE_SECONDS  # for which an abort waits for them
        self.graphs = GraphUsers()
        self._targets: set[int] = set()  # NCCL connects each direction to a peer at its first use
        self._sources: set[int] = set()
        self._has_run_all_to_all = False
        self._lends_memory = groups.retains_tensors(backend, device)
        self._launches = 0
        self._in_use: dict[int, list[Tensor]] = {}  # by the number of their launch

    def exchange(
        self, send: Mapping[int, Tensor], receive: Mapping[int, int], buffers: dict[int, Tensor], tag: int
    ) -> list[Operation]:
        self._add_buffers(receive, buffers)
        backend = self._get_backend()
        if not (send or receive):
            return []
        if not (send.keys() <= self._targets and receive.keys() <= self._sources):
            self._targets.update(send)
            self._sources.update(receive)
            release_cached_memory(self.device)
        group = self._group = self._group or groups.wrap_backend(backend, self.device)
        tensors = [*map(buffers.__getitem__, receive), *send.values()]
        functions = [c10d.irecv] * len(receive) + [c10d.isend] * len(send)
        arguments = zip(functions, self._hold(tensors), [*receive, *send], strict=True)
        ops: list[dist.P2POp] = [PrivateP2POp.create(*each, group) for each in arguments]
        with select_device(self.device):  # NCCL would create a context on the current device
            try:
                works = dist.batch_isend_irecv(ops)
            except BaseException:
                close_failed_batch(group, self.device)
                raise
        return self._track("exchanging", sum([each.nbytes for each in tensors]), works)

    def all_reduce(self, tensor: Tensor, *others: Tensor) -> list[Operation]:
        """Start summing `tensor` in place, and `others` in the same launch."""
        tensors = [tensor, *others]
        if others:
            work = groups.start_all_reduces(self._get_backend(), self._hold(tensors), self.timeout)
        else:
            work = self._start_all_reduce(*self._hold(tensors))
        return self._track("all-reducing", sum([each.nbytes for each in tensors]), [work])

    def start_collective(self, kind: str, out: Tensor, given: Tensor) -> list[Operation]:
        """Start a `Collective` among all ranks of this transport."""
        if kind == "all_to_all" and not self._has_run_all_to_all:  # it uses point-to-point connections
            self._has_run_all_to_all = True
            release_cached_memory(self.device)
        if kind != "reduce_scatter" and given.dtype != torch.uint8:  # any dtype works as bytes
            out, given = out.view(torch.uint8), given.view(torch.uint8)
        work = groups.start_collective(self._get_backend(), kind, *self._hold([out, given]))
        return self._track(f"the {kind} of", given.nbytes, [work])

    def _hold(self, tensors: list[Tensor]) -> list[Tensor]:
        """Keep the `tensors` of the next launch until `_wait` or `close`, and return what to give the backend.

        If the launch raises, they stay until `close`, because a part of it may have been queued.
        """
        self._launches += 1
        self._in_use[self._launches] = tensors
        return list(map(groups.borrow_memory, tensors)) if self._lends_memory else tensors

    def _track(self, action: str, nbytes: int, works: list[Any]) -> list[Operation]:
        is_captured = process_meter.is_captured and self.graphs.note_capture()
        self._has_launched |= not is_captured
        return [Operation(action, nbytes, None, partial(self._wait, works, self._launches))]

    def _wait(self, works: list[Any], launch: int) -> None:
        for work in works:
            work.wait()
        self._in_use.pop(launch, None)

    def commit(self) -> None:
        """Mark all operations launched so far as ones that must finish before the transport closes.

        Aborting them would silently corrupt results. The current stream must already have waited for every operation.
        They are tracked with an event, because keeping their ``Work`` handles would keep their tensors alive.
        """
        if self._has_launched:
            self._has_launched = False
            self._committed = [record_event(self.device)]

    def wait_for_committed(self, seconds: float) -> bool:
        """Wait up to `seconds` for the device to finish all operations up to the last `commit`, and all replays.

        Returns whether they finished in time.
        """
        deadline = time.monotonic() + seconds
        with suppress(RuntimeError), select_device(self.device):  # a failed device must not prevent the abort
            events = record_replay_events(self.device) if self.graphs.have_captured else self._committed
            while not all(event.query() for event in events):
                if time.monotonic() >= deadline:
                    return False
                time.sleep(0.01)
            return True
        return False

    def expects_shutdown(self) -> bool:
        """Return whether the backend should be shut down, rather than aborted, when all ranks close together."""
        return groups.expects_shutdown(self._backend)

    def prepare_close(self, *, are_all_closing: bool) -> None:
        """Prevent the warning that some backends print when they are freed after an abort.

        Such a backend is shut down cleanly if all ranks are closing, and is otherwise deliberately leaked.
        """
        self._settle_seconds = 0.0  # the caller has already waited, up to its deadline
        if not self.expects_shutdown() or self.graphs.may_be_alive:
            return
        if are_all_closing:
            backend, self._backend = self._backend, None
            backend.shutdown()
        else:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._backend))  # `close` still frees its communicator

    def close(self) -> None:
        """Abort the communicator. The backend's ``shutdown`` is a collective, and would wait for ranks that train."""
        if self.graphs.may_be_alive:
            self._abandon()
            return
        self.wait_for_committed(self._settle_seconds)
        backend, self._backend, self._group = self._backend, None, None
        if backend is not None:
            backend.abort()
        self._in_use.clear()

    def _abandon(self) -> None:
        """Leak the communicator, because closing it would wait for a graph that this thread may have to destroy."""
        backend, self._backend, self._group = self._backend, None, None
        if backend is None:
            return
        ctypes.pythonapi.Py_IncRef(ctypes.py_object((backend, self._in_use)))
        if self._has_launched:  # only an abort stops the kernels of a failed eager call; it does so before it waits
            self.wait_for_committed(self._settle_seconds)
            with suppress(RuntimeError):  # an exiting interpreter starts no threads
                in_thread(backend.abort, "ptcollect abort")


def close_together(transports: Sequence[StreamOrderedTransport]) -> None:
    """Abort the communicators of all `transports` at the same time, because one can wait for the kernels of another.

    ``ncclGroupStart`` would not achieve that: it applies to the calling thread, and torch aborts on a new one.
    """
    for transport in transports:
        transport.graphs.note_capture()  # an abort would invalidate it, and CUDA's error would hide the cause
    aborts = [_start_closing(transport) for transport in transports[1:]]
    try:
        for transport in transports[:1]:
            transport.close()
    finally:
        futures.wait(aborts)
    for abort in aborts:
        abort.result()


def _start_closing(transport: StreamOrderedTransport) -> Future[None]:
    try:
        return in_thread(transport.close, "ptcollect abort")
    except RuntimeError:  # an exiting interpreter starts no threads
        outcome: Future[None] = Future()
        fulfil(outcome, transport.close)
        return outcome


# `GraphUsers`: the CUDA graphs that may replay the launches of an NCCL communicator.
#
# NCCL's abort and shutdown return only after these graphs are destroyed (``commDestroySync``; pytorch#115388).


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


# Prevents and explains failures of NCCL that no peer has caused, such as a lack of memory.
#
# Without P2P, NCCL 2.30's connections for ptcollect can take 116 MB of /dev/shm on 2 GPUs and 1.4 GB on 8, against 39
# and 154 MB for DDP. Docker's default is 64 MB.


_FIXES = {
    r"out of memory|Failed to CUDA c?alloc": (
        "NCCL allocates its buffers outside torch's allocator, so free some GPU memory, for example with a smaller "
        "batch"
    ),
    r"creating shared memory segment|failed to extend /dev/shm": (
        "NCCL needs more space in /dev/shm; in Docker, raise --shm-size or pass --ipc=host"
    ),
    # Azure's image for PCIe A100s sets the variable (nccl#1008).
    r"XML Import Channel": (
        "NCCL_GRAPH_FILE fits only communicators with all GPUs of a node, so remove it from the environment, "
        "/etc/nccl.conf and ~/.nccl.conf"
    ),
    r"unhandled cuda error|invalid usage|invalid argument \(run with": "set NCCL_DEBUG=WARN for details",
}


def release_cached_memory(device: torch.device) -> None:
    """Empty torch's cache before NCCL connects, because NCCL allocates outside it and the cache may fill the GPU.

    This waits for the device, so call it only for a new communicator or new connections.
    """
    if device.type != "cuda":
        return
    # Older releases of torch raise while any thread allocates from a private memory pool.
    with select_device(device), suppress(RuntimeError):
        if not is_capturing():
            torch.cuda.empty_cache()


def find_local_fix(error: Exception) -> str | None:
    """Return the fix for an error of NCCL whose cause is on this rank, or None for any other error."""
    text = str(error)
    fixes = (fix for pattern, fix in _FIXES.items() if re.search(pattern, text, re.IGNORECASE))
    return next(fixes, None) if "NCCL" in text else None
