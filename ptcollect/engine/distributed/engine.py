"""Runs pipelines on torch.distributed, and manages the lifetime of each process group's communicator.

Communicators hold connections and threads of gloo. They are closed when the user's group is destroyed and before the
process ends, and a forked child leaves those of its parent alone.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import math
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from time import monotonic
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh

from ptcollect.engine.call.arrivals import Arrivals, check_no_open_pass
from ptcollect.engine.call.caller import AUXILIARY, Caller, Outcome
from ptcollect.engine.call.control import Control, Reply
from ptcollect.engine.call.loss_scale import read_options
from ptcollect.engine.call.metrics import WaitTimer, count, record_unknown_wait
from ptcollect.engine.call.node_traffic import record_dense_mean, record_request
from ptcollect.engine.distributed.communicator import Communicator
from ptcollect.engine.distributed.first_run import log_first_run
from ptcollect.engine.distributed.forks import call_in_forked_child
from ptcollect.engine.distributed.joint_axes import MeshGrid
from ptcollect.engine.distributed.missing_scaler import check_missing_scaler
from ptcollect.engine.distributed.process_groups import ALONE, Members, check_supported, members_of
from ptcollect.engine.distributed.streams import StreamFuture, find_first_device
from ptcollect.engine.distributed.threads import join_threads
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.options import Group, Options, Peers, RunOptions
from ptcollect.foundation.pending import Pending
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals.destruction import call_after_destruction
from ptcollect.kernels.pool import release_idle_blocks
from ptcollect.stages.comm.requests import About, Collective
from ptcollect.stages.pipeline import Pipeline


def connect(group: Group | None, devices: Iterable[torch.device] = ()) -> None:
    """Connect ptcollect's internal duplicates of `group` now, instead of at the first pipeline call.

    All ranks of `group` must call this. It does nothing if ptcollect has already used the group.

    Args:
        group: the group, as in a pipeline call's ``group`` option.
        devices: where the tensors of later calls are. By default, the CPU if the group has a backend for it.

    Raises:
        PeerLostError: not all ranks connected.
    """
    _communicator_of(group).connect(set(devices))


def connect_background(group: Group | None) -> None:
    """Connect now for the delayed rounds on `group`, instead of at the first one. All its ranks must call this."""
    _communicator_of(group).connect_background()


def run(pipeline: Pipeline, tree: Any, state: State | None, options: RunOptions, caller: Caller) -> Outcome:
    """Run `pipeline` on `tree`, and block until it has finished."""
    call_options = read_options(pipeline, options)
    check_missing_scaler(pipeline, tree, call_options, caller)
    communicator = _communicator(pipeline, call_options)
    make_timer = _choose_timer(communicator, tree, call_options, caller)
    sends_in_background = pipeline.prefetches and call_options.weight is None and len(communicator.dims) == 1
    with make_timer():
        if sends_in_background:
            return communicator.run_prefetched(pipeline, tree, state, call_options, caller)
        outcome: Outcome = communicator.run(pipeline, tree, state, call_options, caller)
    return outcome


def start(pipeline: Pipeline, tree: Any, state: State | None, options: RunOptions, caller: Caller) -> Pending:
    """Start running `pipeline` on `tree` asynchronously."""
    call_options = read_options(pipeline, options)
    check_missing_scaler(pipeline, tree, call_options, caller)
    communicator = _communicator(pipeline, call_options)
    check = partial(check_no_open_pass, list(communicator.queue.passes))  # covers the calls queued before this one
    make_timer = _choose_timer(communicator, tree, call_options, caller)
    return Pending(communicator.start(pipeline, tree, state, call_options, caller), check, make_timer)


def _choose_timer(
    communicator: Communicator, tree: Any, options: Options, caller: Caller
) -> Callable[[], AbstractContextManager[None]]:
    """Return a factory of context managers that count a wait for a call in ``seconds_exposed``."""
    if caller.in_side_stream or not communicator.has_peers:
        return nullcontext
    if isinstance(options.group, Peers):  # `rounds` calls on another thread, and its local steps make no call
        record_dense_mean(math.nan, communicator.endpoint, (), caller.meter)
        record_unknown_wait(caller.meter)
        return nullcontext
    return partial(WaitTimer, caller.meter, find_first_device(tree))


def count_reduce_scatter(rows: Tensor, group: Group, caller: Caller) -> None:
    """Count a reduce-scatter of `rows` that FSDP2 runs on a device in place of a pipeline call."""
    groups = _communicator_of(group).groups
    rank, size = groups.endpoint.axes[None]
    shape = torch.empty_like(rows, device="meta")
    request: Any = Collective(About(), "reduce_scatter", shape, tuple(range(size)), rank)
    count(request, rank, size)
    record_request(request, groups.endpoint, None, caller.meter, in_stream=True)
    record_dense_mean(rows.nbytes / 2, groups.endpoint, [None], caller.meter)
    log_first_run(caller, groups, rows)


def start_in_backward(
    pipeline: Pipeline, arrivals: Arrivals, state: State | None, options: RunOptions, caller: Caller
) -> StreamFuture:
    """Start `pipeline` asynchronously on gradients that the running backward pass delivers through `arrivals`."""
    call_options = read_options(pipeline, options)
    templates = caller.like or arrivals.like  # the first may be DTensors, whose shards arrive
    tree = {path: like if path in arrivals.usage.paths else None for path, like in templates.items()}
    check_missing_scaler(pipeline, tree, call_options, caller)
    return _communicator(pipeline, call_options).start(pipeline, tree, state, call_options, caller, arrivals)


def list_passes(group: Group | None) -> list[Arrivals]:
    """Return the `Arrivals` of each backward pass whose gradients are still being synchronized on `group`.

    A new call on the group would have to wait for these backward passes.
    """
    return list(_communicator_of(group).queue.passes)


def count_calls(group: Group | None) -> int:
    """Return the number of calls that this rank has begun on `group`, without delayed rounds."""
    return _communicator_of(group).entered


@eager
def send_control(control: Control, options: RunOptions, caller: Caller = AUXILIARY) -> Reply:
    """Exchange flags or other metadata with the group's ranks, as `control` specifies, and return the reply."""
    call_options = Options.read({**options, "missing": "zeros"})
    reply: Reply = _communicator_of(call_options.group).run(control, control.leaves, None, call_options, caller)
    return reply


def start_control(control: Control, group: Group | None) -> None:
    """Start exchanging the metadata in `control` with the ranks of `group`, without waiting for the reply."""
    _communicator_of(group).start(control, control.leaves, None, Options(group, missing="zeros"), AUXILIARY)


def prefetch_control(control: Control, group: Group | None) -> Future[Reply]:
    """Exchange the metadata in `control` in the background, as a delayed round is sent."""
    communicator, options = _communicator_of(group), Options(group, missing="zeros")
    reply: Future[Any] = communicator.start(control, control.leaves, None, options, AUXILIARY, background=True)
    return reply


class _Communicators:
    """The registry of this process's communicators."""

    def __init__(self) -> None:
        self.begin()

    def begin(self) -> None:
        """Reset the registry to its empty state."""
        self.of_groups: dict[Any, Communicator] = {}
        self.alone = Communicator([])  # for pipelines that send nothing, and so need no group
        self.lock = threading.RLock()
        self.has_had_groups = False


_here = _Communicators()


def get_compared_parameters(group: Group | None) -> WeakValueDictionary[int, Tensor]:
    """Return the parameters that have already been compared across the ranks of `group`, by id."""
    return _communicator_of(group).compared


def follow_steps(group: Group | None, count_steps: Callable[[], int | None]) -> None:
    """Register `count_steps`, which returns this rank's local step count, for the stall reports of `group`."""
    _communicator_of(group).stalls.count_steps = count_steps


def _list_communicators() -> list[Communicator]:
    """Return the communicators of all groups of this process."""
    return list(_here.of_groups.values())


def describe_transport(group: Group | None) -> str:
    """Return the names of the transports that are connected for the CPU tensors of `group`."""
    return ", ".join(private.host.name for private in list(_communicator_of(group).groups.private.values()))


def release_prefetched(meter: object) -> None:
    """Discard the unconsumed results of a handle's background calls. The handle is identified by its `meter`.

    Calls in flight still run to completion.
    """
    for communicator in list(_here.of_groups.values()):
        communicator.begun[:] = [call for call in communicator.begun if call.meter is not meter]


def _communicator(pipeline: Pipeline, options: Options) -> Communicator:
    if pipeline.needs_group or options.weight is not None:
        return _communicator_of(options.group)
    _watch_process()
    return _here.alone


def _communicator_of(group: Group | None) -> Communicator:
    dims = members_of(group)
    key = tuple([(members.axis, members.group) for members in dims])
    with _here.lock:
        if key not in _here.of_groups:
            for members in dims:
                check_supported(members)
            _watch_process()
            _here.has_had_groups = True
            if any(type(members) is Members for members in dims):
                call_after_destruction(_end_stale_communicators)
            _end_stale_communicators()  # torchft replaces its groups without telling torch
            if isinstance(group, Peers):
                leave(group.me)
            grid = MeshGrid(group, dims) if isinstance(group, DeviceMesh) and len(dims) > 1 else None
            _here.of_groups[key] = Communicator(dims, grid=grid)
        return _here.of_groups[key]


def _end_stale_communicators() -> None:
    with _here.lock:
        keys = [key for key, each in _here.of_groups.items() if not all(dim.exist for dim in each.dims.values())]
        closing_since = monotonic()
        for communicator in map(_here.of_groups.pop, keys):
            communicator.finish_calls()
            communicator.end("its process group was destroyed", closing_since)
        if keys and all(group is ALONE for key in _here.of_groups for _, group in key):
            release_idle_blocks()


def leave(me: str) -> None:
    """Close the connections of all `Peers` groups in which this process is named `me`. Waiting peers fail at once."""
    with _here.lock:
        for key, communicator in list(_here.of_groups.items()):
            if any(isinstance(peers, Peers) and peers.me == me for _, peers in key):
                del _here.of_groups[key]
                communicator.end("it has left this Peers group")


@cache
def _watch_process() -> None:
    atexit.register(_end_all)
    call_in_forked_child(_reset_after_fork)


def _end_all() -> None:
    """Close all communicators before interpreter shutdown, because gloo aborts if its threads outlive the process."""
    closing_since = monotonic()
    for communicator in [*_here.of_groups.values(), _here.alone]:
        communicator.end("its process ended", closing_since)
    # An abandoned thread ends by itself, but aborts the process if it returns from torch during the shutdown.
    join_threads(("ptcollect connect", "ptcollect store"), seconds=2)


def _reset_after_fork() -> None:
    """Reset the registry in a forked child, and deliberately leak the communicators inherited from the parent.

    Their threads do not exist in the child. Closing them would close the parent's connections, and freeing them would
    wait for those threads forever.
    """
    if _here.has_had_groups:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(_here.of_groups))  # never freed, even at interpreter shutdown
        gc.freeze()  # also leak the groups that were already garbage, including torch's
    _here.begin()
