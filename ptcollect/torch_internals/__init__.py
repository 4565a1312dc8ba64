"""What the package uses of torch without being promised it: every such name stands here and nowhere else.

A public way is taken where a version has one. Where a version lacks a name, either a slower way does the same, or an
error names the version and what to do instead; never an AttributeError in the middle of training.
"""

from __future__ import annotations

import functools
import operator
import os
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.distributed_c10d import Store

from ptcollect.errors import PipelineError

TESTED = ("2.11", "2.13", "2.14", "2.15", "2.16")
"""Minor versions on which the tests of the core, gloo, DDP, FSDP2 and training loops passed."""


def tested(version: str) -> bool:
    """Whether the suite was run on this version of torch, or another patch of it."""
    return ".".join(version.split(".")[:2]) in TESTED


@functools.cache
def _part(name: str, instead: str) -> Any:
    """``torch.<name>``.

    Raises:
        PipelineError: this version of torch has no such thing.
    """
    try:
        return operator.attrgetter(name)(torch)
    except AttributeError:
        raise PipelineError(
            f"torch {torch.__version__} has no torch.{name}, on which this rests; {instead}, or install one of the "
            f"versions that were tested: {', '.join(TESTED)}"
        ) from None


# Autograd -----------------------------------------------------------------------------------------------------------

_AFTER_BACKWARD = "call sync_grads(pipeline, module) after backward instead of a hook or overlap"


def graph_task() -> int:
    """The number of the autograd graph task that this thread works on; -1 outside of backward."""
    number: int = _part("_C._current_graph_task_id", _AFTER_BACKWARD)()
    return number


def in_autograd_node() -> bool:
    """Whether this thread computes a node of an autograd graph now; a callback at the end of backward does not."""
    return _part("_C._current_autograd_node", _AFTER_BACKWARD)() is not None


def at_end_of_backward(function: Callable[[], Any]) -> None:
    """Have the autograd engine call `function` when the graph task that runs now has ended."""
    _part("autograd.Variable._execution_engine.queue_callback", _AFTER_BACKWARD)(function)


def when_backward_is_over(function: Callable[[], Any]) -> None:
    """Have the autograd engine call `function` when the outermost backward pass on this thread has ended.

    A reentrant checkpoint runs a pass of its own within a node of another.
    """

    def ended() -> None:
        node = _part("_C._current_autograd_node", _AFTER_BACKWARD)()
        if node is None:
            function()
        else:
            node.register_hook(lambda *_: when_backward_is_over(function))

    at_end_of_backward(ended)


def tensor_version(tensor: Tensor) -> int:
    """Return the number of in-place writes to `tensor` and to the views that share its base."""
    return tensor._version


def is_view(tensor: Tensor) -> bool:
    """Whether autograd tracks `tensor` as a view of another."""
    return tensor._base is not None


# Profiler -----------------------------------------------------------------------------------------------------------


profiling: Callable[[], bool] = functools.partial(getattr, torch.autograd.profiler, "_is_profiler_enabled", True)
"""Whether a profile is being taken, on any thread; True where torch does not tell. It is asked for every message."""


# Many tensors in one call -------------------------------------------------------------------------------------------


def joined(leaves: Sequence[Tensor]) -> Tensor:
    """The values of `leaves` in one row; a single leaf may come back as a view."""
    together = getattr(torch._utils, "_flatten_dense_tensors", None)  # 2 to 10 times faster
    row: Tensor = torch.cat([leaf.reshape(-1) for leaf in leaves]) if together is None else together(leaves)
    return row


def cut(row: Tensor, like: Sequence[Tensor]) -> Sequence[Tensor]:
    """`row`, made by `joined`, as views with the shapes of `like`."""
    apart = getattr(torch._utils, "_unflatten_dense_tensors", None)
    if apart is None:
        pieces = torch.split(row, [leaf.numel() for leaf in like])
        return [piece.view(leaf.shape) for piece, leaf in zip(pieces, like, strict=True)]
    views: Sequence[Tensor] = apart(row, like)
    return views


def copy_each(places: Sequence[Tensor], values: Sequence[Tensor]) -> None:
    """Copy each of `values` to the place beside it."""
    together = getattr(torch, "_foreach_copy_", None)
    if together is not None and places:  # it refuses none
        try:
            together(places, values)
        except RuntimeError:  # and places that hold conjugates or negatives
            pass
        else:
            return
    for place, value in zip(places, values, strict=True):
        place.copy_(value)


def add_each(places: Sequence[Tensor], values: Sequence[Tensor]) -> None:
    """Add each of `values` to the tensor beside it, in one launch where torch can."""
    together = getattr(torch, "_foreach_add_", None)
    if together is not None and len(places) > 1:
        together(places, values)
        return
    for place, value in zip(places, values, strict=True):
        place.add_(value)


def is_tracing() -> bool:
    """Return whether torch records or transforms operations now, and so would miss work done through raw pointers."""
    try:
        return bool(
            torch.compiler.is_compiling()
            or torch._C._len_torch_dispatch_stack()
            or torch._C._are_functorch_transforms_active()
            or torch._C._get_tracing_state()
        )
    except AttributeError:
        return True


# Process groups -----------------------------------------------------------------------------------------------------


def exists(group: dist.ProcessGroup) -> bool:
    """Whether torch.distributed knows `group`, which it forgets when the group is destroyed."""
    try:
        dist.get_process_group_ranks(group)
    except (KeyError, ValueError):
        return False
    return True


def unregistered(group: dist.ProcessGroup) -> Any:
    """The group that `group` is or stands for, if torch.distributed was never told of it; None if it was.

    torchft wraps one like that, another after each change of members.
    """
    own = getattr(group, "parent", group)
    try:
        return None if own.group_name else own
    except RuntimeError:  # it has no name
        return own


def backends(group: dist.ProcessGroup) -> dict[str, str]:
    """Type of device -> name of the backend that `group` has for tensors there, such as ``{"cpu": "gloo"}``."""
    if unregistered(group) is not None:
        return {device.type: group._get_backend(device).name() for device in group._device_types}
    # Not `get_backend`: it says "undefined" for a group that was made without naming one, as torchrun's users do.
    return dict(entry.split(":", 1) for entry in dist.get_backend_config(group).split(","))


def timeout_of(group: dist.ProcessGroup) -> timedelta:
    """How long `group` waits for its ranks; torch's default where it does not tell."""
    try:
        timeout: timedelta = group._get_backend(torch.device(next(iter(backends(group))))).options._timeout
    except AttributeError:
        return dist.default_pg_timeout
    return timeout


_BACKENDS = {"gloo": "ProcessGroupGloo", "nccl": "ProcessGroupNCCL", "xccl": "ProcessGroupXCCL"}


def connects(name: str) -> bool:
    """Whether `connect` knows the backend `name`."""
    return name in _BACKENDS


class PatientStore(Store):
    """A store whose waits leave its connection free for other threads, by asking again and again.

    A thread that waits for a key keeps all others of its connection waiting. So a rank whose main thread was about to
    tell its address, in `torch.distributed.new_group`, never came to it, and all ranks waited in a circle.
    """

    def __init__(self, store: Any, patience: timedelta, ended: Callable[[], bool]) -> None:
        super().__init__()
        self._store = store
        self._patience = patience
        self._ended = ended

    def set(self, key: str, value: Any) -> None:
        """As `torch.distributed.Store` has it."""
        self._store.set(key, value)

    def get(self, key: str) -> bytes:
        """As `torch.distributed.Store` has it."""
        self.wait([key])
        value: bytes = self._store.get(key)
        return value

    def check(self, keys: list[str]) -> bool:
        """As `torch.distributed.Store` has it."""
        return bool(self._store.check(keys))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """As `torch.distributed.Store` has it."""
        begin = time.monotonic()
        end = begin + (timeout or self._patience).total_seconds()
        while not self._store.check(keys):
            if self._ended() or time.monotonic() > end:
                raise RuntimeError(f"wait timeout, {keys[0]} did not come")
            time.sleep(min(0.1, 0.002 + (time.monotonic() - begin) / 10))  # who starts late finds a store at rest


def connect(
    name: str,
    store: Store,
    rank: int,
    size: int,
    timeout: timedelta,
    device: torch.device,
    ended: Callable[[], bool] = lambda: False,
    host: str = "",
) -> Any:
    """Connect the `size` ranks that meet in `store` by the backend `name`; torch.distributed does not hear of it.

    Gloo waits for them until `ended`, and listens at `host`; "", or with GLOO_SOCKET_IFNAME set: where torch has it do.

    `dist.new_group` wants all ranks of the world to come, or all members to have made the same groups before, sorts
    the ranks, and on NCCL may split a communicator, for which again all must come.

    Raises:
        PipelineError: this torch has no such backend.
        RuntimeError: not all ranks came.
    """
    kind = _part(f"distributed.{_BACKENDS[name]}", 'make the group with backend="gloo"')
    if name == "gloo":
        store = PatientStore(store, timeout, ended)
        if not host or os.environ.get("GLOO_SOCKET_IFNAME"):
            return kind(store, rank, size, timeout)
        options = _part(f"distributed.{_BACKENDS[name]}._Options", "set GLOO_SOCKET_IFNAME")()
        options._timeout, options._devices = timeout, [kind.create_device(hostname=host)]
        return kind(store, rank, size, options)
    _part(f"distributed.{_BACKENDS[name]}._start_coalescing", 'make the group with backend="gloo"')
    options = kind.Options()
    options._timeout = timeout
    backend = kind(store, rank, size, options)
    backend.eager_connect_single_device(device)  # while all ranks are here: the first batch may be between two of them
    return backend


def start_batch(backend: Any) -> None:
    """Hold back what is sent and received by `backend`, which is not gloo, until `end_batch`."""
    backend._start_coalescing()


def end_batch(backend: Any) -> Any:
    """Send and receive it all at once, in any order; returns the Work to wait for, None if there was nothing."""
    return backend._end_coalescing()


# DTensor ------------------------------------------------------------------------------------------------------------


def whole_of(held: Tensor, like: Any) -> Tensor:
    """The DTensor like `like` of which this rank holds `held`."""
    spec = getattr(like, "_spec", None)
    if spec is not None:  # a tenth of the time
        return type(like)(held, spec, requires_grad=False)  # type: ignore[no-any-return]
    return like.from_local(  # type: ignore[no-any-return]
        held, like.device_mesh, like.placements, run_check=False, shape=like.shape, stride=like.stride()
    )
