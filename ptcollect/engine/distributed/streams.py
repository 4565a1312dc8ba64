"""Asynchronous calls run in a side stream, so that computation does not wait for communication.

Streams are ordered by events. The host never waits for them here.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import optree
from torch import Tensor, device, get_device_module

from ptcollect.engine.call.caller import Outcome
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.events import get_current_stream, has_streams, record_event, select_device
from ptcollect.foundation.leaves.tree import NAMESPACE, flatten
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.spans import Spans
from ptcollect.foundation.torch_internals import get_sparse_parts, list_bases
from ptcollect.foundation.torch_internals.accelerator import FUTURES_USE_CURRENT_DEVICE


class SideStreams(dict[device, Any]):
    """One stream for each device, created at first use."""

    def select(self, devices: Iterable[device]) -> list[Any]:
        """Return the side stream of each of `devices`, skipping devices without streams, such as the CPU."""
        return [self[each] for each in devices if has_streams(each)]

    def __missing__(self, key: device) -> Any:
        return self.setdefault(key, get_device_module(key).Stream(key))


class StreamFuture(Future[Outcome]):
    """The future of a pipeline call that runs in side streams.

    It is done once all kernels are queued. `result` makes the caller's streams wait for the side streams.
    """

    def __init__(self, streams: list[Any]) -> None:
        super().__init__()
        self._streams = streams
        self._started = [record_event(stream.device) for stream in streams]
        self._finished: list[Any] = []

    @contextmanager
    def enter_streams(self) -> Iterator[None]:
        """Make the side streams current, ordered after the work that the caller had queued when it made the call."""
        with ExitStack() as stack:
            for stream in self._streams:
                stack.enter_context(select_device(stream.device))
                if self._started:  # only the first time, because later work in the stream follows that wait
                    stream.wait_event(self._started.pop(0))
                stack.enter_context(get_device_module(stream.device).stream(stream))
            yield

    def record_end(self, tree: Any, state: State | None) -> None:
        """Mark the end of the call's work. The memory of its inputs is not reused before that."""
        self._finished = [stream.record_event() for stream in self._streams]
        for stream in self._streams:
            _record_use(tree, state, stream)

    if FUTURES_USE_CURRENT_DEVICE:

        def add_done_callback(self, fn: Callable[[Future[Outcome]], object]) -> None:
            """Run `fn` when the call ends, with the call's device selected."""
            streams = self._streams  # a callback that held the future would keep its result in a reference cycle

            def run_on_device(future: Future[Outcome]) -> None:
                with ExitStack() as stack:
                    with suppress(RuntimeError):  # the device has failed, but DDP would wait forever without `fn`
                        stack.enter_context(select_device(streams[0].device))
                    fn(future)

            super().add_done_callback(run_on_device if streams else fn)

    def result(self, timeout: float | None = None) -> Outcome:
        self.exception(timeout)
        for stream, finished in zip(self._streams, self._finished, strict=False):
            get_current_stream(stream.device).wait_event(finished)
        outcome = super().result()
        for stream in self._streams:
            _record_use(outcome.tree, outcome.state, get_current_stream(stream.device))
        return outcome


def find_leaves(tree: Any) -> Collection[Tensor]:
    """Return the tensors of `tree`.

    An invalid tree gives an empty result instead of an error, because the pipeline call reports it to all ranks.
    """
    with suppress(TypeError, ValueError):
        leaves, structure = flatten(tree, sparse=True, numbers=True)
        return [leaf for path, leaf in leaves.items() if path not in structure.numbers]
    return ()


def find_first_device(tree: Any) -> device:
    """Return the device of the first tensor in `tree`, without flattening the rest; the CPU if there is none."""
    try:
        for leaf in optree.tree_iter(tree, namespace=NAMESPACE):
            if isinstance(leaf, Tensor):
                return leaf.device
    except Exception:  # the pipeline call reports an invalid tree to all ranks
        pass
    return device("cpu")


def _record_use(tree: Any, state: Any, stream: Any) -> None:
    target = stream.device
    entries = optree.tree_leaves(state)
    ranges = [values for entry in entries if isinstance(entry, Spans) for _, values in entry.ranges]
    is_flat = type(tree) is dict and set(map(type, tree.values())) == {Tensor}
    # A stream is recorded for a whole allocation, so one call covers all views of one of DDP's buckets.
    leaves = list_bases(tree.values() if is_flat else find_leaves(tree))
    for leaf in (*leaves, *entries, *ranges):
        if not isinstance(leaf, Tensor) or leaf.device != target:
            continue
        if leaf.is_sparse:
            for part in get_sparse_parts(leaf):
                part.record_stream(stream)
        else:
            (leaf if type(leaf) is Tensor else local(leaf)).record_stream(stream)
