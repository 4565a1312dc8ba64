"""Performs pipelines on torch.distributed: finds the communicator of the user's group, and ends it in time.

Communicators hold connections and threads of gloo. They are closed when the user's group is destroyed and before the
process ends, and a forked child leaves those of its parent alone.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor
from torch.distributed.distributed_c10d import Store

from ptcollect.foundation.compiling import eager
from ptcollect.foundation.options import Group, Options, Peers
from ptcollect.foundation.pending import Pending
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals.destruction import call_after_destruction
from ptcollect.interpreters.runtime.communicator import Communicator
from ptcollect.interpreters.runtime.forks import call_in_forked_child
from ptcollect.interpreters.runtime.gate import Gate
from ptcollect.interpreters.runtime.missing_scaler import warn_of_missing_scaler
from ptcollect.interpreters.runtime.notices import Progress
from ptcollect.interpreters.runtime.process_groups import ALONE, Members, members_of
from ptcollect.interpreters.runtime.streams import StreamFuture
from ptcollect.interpreters.step.arrivals import Arrivals, refuse_to_wait
from ptcollect.interpreters.step.control import Control, Reply
from ptcollect.interpreters.step.loss_scale import read_options
from ptcollect.kernels.pool import release_idle_blocks
from ptcollect.stages.comm.context import Axis
from ptcollect.stages.pipeline import Pipeline


def connect(group: Group | None, devices: Iterable[torch.device] = ()) -> None:
    """Connect the private groups of `group` now, unless it has been used. All its ranks must call this.

    Args:
        group: as for a call.
        devices: where the tensors of later calls are. By default, the CPU if the group has a backend for it.

    Raises:
        PeerLostError: not all ranks came.
    """
    _communicator_of(group).connect(set(devices))


def run(pipeline: Pipeline, tree: Any, state: State | None, options: Mapping[str, Any]) -> tuple[Any, State]:
    """Perform one call and wait for it."""
    read = read_options(pipeline, options)
    warn_of_missing_scaler(pipeline, tree, read)
    communicator = _communicator(pipeline, read)
    if pipeline.prefetches and read.weight is None and len(communicator.dims) == 1:
        return communicator.run_beside(pipeline, tree, state, read)
    result: tuple[Any, State] = communicator.run(pipeline, tree, state, read)
    return result


def start(pipeline: Pipeline, tree: Any, state: State | None, options: Mapping[str, Any]) -> Pending:
    """Start one call."""
    read = read_options(pipeline, options)
    warn_of_missing_scaler(pipeline, tree, read)
    communicator = _communicator(pipeline, read)
    check = partial(refuse_to_wait, list(communicator.queue.passes))  # for what is before it in the queue
    return Pending(communicator.start(pipeline, tree, state, read), check)


def start_in_backward(
    pipeline: Pipeline, arrivals: Arrivals, state: State | None, options: Mapping[str, Any]
) -> StreamFuture:
    """Start one call, on leaves that a backward pass delivers meanwhile."""
    read = read_options(pipeline, options)
    templates = read.like or arrivals.like  # the first may be DTensors, whose shards arrive
    tree = {path: like if path in arrivals.usage.paths else None for path, like in templates.items()}
    warn_of_missing_scaler(pipeline, tree, read)
    return _communicator(pipeline, read).start(pipeline, tree, state, read, arrivals)


def list_passes(group: Group | None) -> list[Arrivals]:
    """Return the backward passes of the unfinished calls on `group`, which a new call would have to wait for."""
    return list(_communicator_of(group).queue.passes)


@eager
def send_control(control: Control, options: Mapping[str, Any]) -> Reply:
    """Perform a control message and wait for it."""
    read = Options.read({**options, "missing": "zeros"})
    reply: Reply = _communicator_of(read.group).run(control, control.leaves, None, read)
    return reply


def start_control(control: Control, group: Group | None) -> None:
    """Start a control message whose reply is not needed."""
    _communicator_of(group).start(control, control.leaves, None, Options(group, missing="zeros"))


class _Communicators:
    """Those of this process."""

    def __init__(self) -> None:
        self.begin()

    def begin(self) -> None:
        """There are none yet."""
        self.of_groups: dict[Any, Communicator] = {}
        self.alone = Communicator([])  # for pipelines that send nothing, and so need no group
        self.lock = threading.RLock()
        self.has_had_groups = False


_here = _Communicators()


def compared_in(group: Group | None) -> WeakValueDictionary[int, Tensor]:
    """The parameters that ranks of `group` have compared, by id."""
    return _communicator_of(group).compared


def follow_steps(group: Group | None, count_steps: Callable[[], int | None]) -> None:
    """Report `count_steps`, the number of this rank's local steps, when ranks of `group` wait for each other."""
    _communicator_of(group).stalls.count_steps = count_steps


def open_gate(group: Group | None, store: Store, place: Axis, read_progress: Callable[[], Progress | None]) -> Gate:
    """Return this rank's `place` at a gate in `store`, before the calls on `group`. It ends with the group."""
    return Gate(store, place, _communicator_of(group), lambda: list(_here.of_groups.values()), read_progress)


def describe_transport(group: Group | None) -> str:
    """Return what has carried the CPU tensors of `group` so far."""
    return ", ".join(private.host.name for private in list(_communicator_of(group).groups.private.values()))


def release_prefetched(meter: object) -> None:
    """Forget the calls that the handle with `meter` began and has not used. Those in flight still run to their end."""
    for communicator in list(_here.of_groups.values()):
        communicator.begun[:] = [call for call in communicator.begun if call.meter is not meter]


def _communicator(pipeline: Pipeline, options: Options) -> Communicator:
    if pipeline.needs_group or options.weight is not None:
        return _communicator_of(options.group)
    _watch_process()
    return _here.alone


def _communicator_of(group: Group | None) -> Communicator:
    dims = members_of(group)
    key = tuple((members.axis, members.group) for members in dims)
    with _here.lock:
        if key not in _here.of_groups:
            _watch_process()
            _here.has_had_groups = True
            if any(type(members) is Members for members in dims):
                call_after_destruction(_end_those_of_destroyed_groups)
            _end_those_of_destroyed_groups()  # torchft replaces its groups without telling torch
            if isinstance(group, Peers):
                leave(group.me)
            _here.of_groups[key] = Communicator(dims)
        return _here.of_groups[key]


def _end_those_of_destroyed_groups() -> None:
    with _here.lock:
        keys = [key for key, each in _here.of_groups.items() if not all(dim.exist for dim in each.dims.values())]
        for communicator in map(_here.of_groups.pop, keys):
            communicator.finish_calls()
            communicator.end("its process group was destroyed")
        if keys and all(group is ALONE for key in _here.of_groups for _, group in key):
            release_idle_blocks()


def leave(me: str) -> None:
    """End the connections to the `Peers` among which this process is `me`; whoever waits for it there hears at once."""
    with _here.lock:
        for key, communicator in list(_here.of_groups.items()):
            if any(isinstance(peers, Peers) and peers.me == me for _, peers in key):
                del _here.of_groups[key]
                communicator.end("it has left these peers")


@cache
def _watch_process() -> None:
    atexit.register(_end_all)
    call_in_forked_child(_begin_anew)


def _end_all() -> None:
    """End while the interpreter is whole: gloo aborts a process that ends before its threads."""
    for communicator in [*_here.of_groups.values(), _here.alone]:
        communicator.end("its process ended")


def _begin_anew() -> None:
    """In a forked child: its copies of the parent's connections have no threads behind them.

    To close them would close the parent's, and to free them would wait for those threads for ever.
    """
    if _here.has_had_groups:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(_here.of_groups))  # nothing frees them, nor the interpreter's end
        gc.freeze()  # nor those that were garbage already, torch's own among them
    _here.begin()
