"""Wrappers of the private torch.distributed APIs with which ptcollect creates and uses its internal process groups."""

from __future__ import annotations

import os
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import Store

from ptcollect.foundation.torch_internals import _part, exists
from ptcollect.foundation.torch_internals.releases import UNREGISTERED_GROUPS

_PROBE_TAG = 2**31 - 1009


def find_unregistered_group(group: dist.ProcessGroup) -> Any:
    """Return `group`, or the group that it wraps, if that is not registered with torch.distributed; otherwise None.

    torchft wraps such a group, and replaces it after each membership change.
    """
    own = getattr(group, "parent", group)
    try:
        return None if own.group_name else own
    except RuntimeError:  # it has no name
        return own


def find_missing_part(group: dist.ProcessGroup, *, must_connect: bool) -> str:
    """Return what a Python subclass of ProcessGroup lacks that torch gives to its own groups; "" if nothing."""
    if type(group) is dist.ProcessGroup:
        return ""
    try:
        _ = group.group_name
    except RuntimeError:
        return "a name"
    if must_connect and not group._device_types:
        return "a backend"
    return "a store" if must_connect and get_store(group) is None else ""


def backends(group: dist.ProcessGroup) -> dict[str, str]:
    """Return the name of the backend of `group` for each device type, such as ``{"cpu": "gloo"}``."""
    if find_unregistered_group(group) is not None:
        return {device.type: get_device_backend(group, device).name() for device in group._device_types}
    # Not `get_backend`: it says "undefined" for a group that was made without naming one, as torchrun's users do.
    return dict(entry.split(":", 1) for entry in dist.get_backend_config(group).split(","))


def get_device_backend(group: dist.ProcessGroup, device: torch.device | str) -> Any:
    """Return the backend that `group` has for `device`. Older releases have only the private name."""
    return (getattr(group, "get_backend", None) or group._get_backend)(torch.device(device))


def get_options(group: Any, device_type: str) -> Any:
    """Return the options object (not a copy) of the backend that `group` uses for `device_type`, or None.

    `group` may also be a backend itself.
    """
    return getattr(_get_backend(group, device_type), "options", None)


def _get_backend(group: Any, device_type: str) -> Any:
    try:
        backend = get_device_backend(group, device_type) if isinstance(group, dist.ProcessGroup) else group
    except AttributeError:
        return None
    return getattr(backend, "wrapped_pg", backend)  # under TORCH_DISTRIBUTED_DEBUG=DETAIL


def is_peer_closed(group: dist.ProcessGroup, peer: int) -> bool:
    """Return whether `peer` is known to have closed its gloo connection in `group`. This never blocks."""
    backend = get_device_backend(group, "cpu")
    # The wrapper of TORCH_DISTRIBUTED_DEBUG=DETAIL compares the ranks' counts of operations. A lazy pair would connect.
    if type(backend).__name__ != "ProcessGroupGloo" or os.environ.get("TORCH_GLOO_LAZY_INIT", "0") != "0":
        return False
    return is_pair_closed(backend, peer)


def get_store(group: Any) -> Store:
    """Return the store of `group`. Older releases have no method for it."""
    if hasattr(group, "get_group_store"):
        return cast("Store", group.get_group_store())
    if not exists(group):
        raise UNREGISTERED_GROUPS.build_error()
    return dist.distributed_c10d._get_process_group_store(group)


def reconnect_store(store: Any) -> Any:
    """Return a clone of a TCP-based `store` with its own connection. Other stores are returned unchanged.

    A shared connection is blocked while any thread waits for a key, as ``new_group`` does. Where torch cannot clone
    a store, the result lacks its prefixes, so the caller must add a unique one.
    """
    base = _find_base_store(store)
    if type(base).__name__ != "TCPStore":
        return store
    return store.clone() if hasattr(store, "clone") else open_tcp_store(base.host, base.port, timeout=base.timeout)


def _find_base_store(store: Any) -> Any:
    while type(store).__name__ == "PrefixStore":
        store = store.underlying_store
    return store


def is_dry_run(group: Any) -> bool:
    """Return whether `group` has torch's "fake" backend, and a store that no other process can reach."""
    if "fake" not in backends(group).values():
        return False
    return type(_find_base_store(get_store(group))).__name__ not in ("TCPStore", "FileStore")


def is_pair_closed(backend: Any, peer: int) -> bool:
    """Return whether `peer` has closed its established connection in the gloo `backend`.

    gloo refuses a receive on a closed connection. On an open one, a receive with an unused tag matches nothing.
    """
    try:
        backend.recv([torch.empty(1, dtype=torch.uint8, device="cpu")], peer, _PROBE_TAG)
    except RuntimeError as error:
        return "by peer" in str(error)
    return False


def get_timeout(options: Any) -> timedelta:
    """Return the timeout in `options`, or torch's default."""
    return getattr(options, "_timeout", dist.default_pg_timeout)


def set_timeout(backend: Any, timeout: timedelta) -> None:
    """Change how long the operations of `backend` may take."""
    if _is_nccl2(type(backend)):
        backend.set_timeout(timeout)
    else:  # older releases lack that method, and gloo's would also change how long a pair may take to connect
        backend.options._timeout = timeout


def set_group_timeout(group: Any, timeout: timedelta) -> None:
    """Change how long the operations of a registered `group` may take."""
    if hasattr(group, "set_timeout"):
        group.set_timeout(timeout)
    else:
        dist.distributed_c10d._set_pg_timeout(timeout, group)


_BACKENDS = {
    "gloo": "ProcessGroupGloo",
    "nccl": "ProcessGroupNCCL",
    "nccl-legacy": "ProcessGroupNCCL",
    "nccl2": "ProcessGroupNCCL2",
    "nccl-lazy": "ProcessGroupNCCLLazy",
    "xccl": "ProcessGroupXCCL",
}


def is_supported_backend(name: str) -> bool:
    """Whether a private group can use the backend `name`."""
    if name == "xccl" and (kind := getattr(dist, _BACKENDS[name], None)) is not None:
        return "Options" in vars(kind)  # early releases have only the options of the base class, which it rejects
    return name in _BACKENDS


def create_local_store() -> Store:
    """Return a store that only this process uses."""
    stores: Any = dist
    if hasattr(stores, "HashStore"):  # not on Windows
        return cast("Store", stores.HashStore())
    descriptor, path = tempfile.mkstemp(prefix="ptcollect")
    os.close(descriptor)
    return cast("Store", stores.FileStore(path, 1))  # it deletes its file when it is freed


def open_tcp_store(host: str, port: int, **options: Any) -> Store:
    """Return a ``TCPStore`` that does not wait for its clients. It uses libuv where torch's own does."""
    if torch.__version__ < "2.16":  # later releases have only libuv, and warn of the option
        options["use_libuv"] = os.environ.get("USE_LIBUV", "0" if sys.platform == "win32" else "1") == "1"
    if torch.__version__ < "2.8" and "master_listen_fd" in options:  # its libuv server cannot take over a socket
        options["use_libuv"] = False
    stores: Any = dist
    return cast("Store", stores.TCPStore(host, port, wait_for_workers=False, **options))


class PatientStore(Store):
    """A store that waits by polling, so that other threads can use its connection in the meantime.

    A blocking wait stalls every thread on the connection. A main thread in `torch.distributed.new_group` could then
    never publish its address, and all ranks would deadlock.
    """

    def __init__(self, store: Any, patience: timedelta, ended: Callable[[], bool]) -> None:
        super().__init__()
        self._store = store
        self._patience = patience
        self._ended = ended

    def set(self, key: str, value: Any) -> None:
        """Set `key` to `value` in the wrapped store."""
        self._store.set(key, value)

    def get(self, key: str) -> bytes:
        """Wait for `key` by polling, and return its value."""
        self.wait([key])
        value: bytes = self._store.get(key)
        return value

    def check(self, keys: list[str]) -> bool:
        """Return whether all `keys` are set."""
        return bool(self._store.check(keys))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Poll until all `keys` are set. Raise a RuntimeError on timeout, or once ``ended()`` is true."""
        begin = time.monotonic()
        end = begin + (timeout or self._patience).total_seconds()
        while not self._store.check(keys):
            if self._ended() or time.monotonic() > end:
                raise RuntimeError(f"wait timeout: no rank has set the key {keys[0]!r} in the store")
            time.sleep(min(0.1, 0.002 + (time.monotonic() - begin) / 10))  # back off, to keep the store responsive


def can_connect_lazily() -> bool:
    """Return whether gloo can connect a pair of ranks at its first message, as it can from torch 2.8."""
    gloo: Any = torch._C._distributed_c10d.ProcessGroupGloo
    return "lazy_init" in gloo.create_device.__doc__


def connect_gloo(
    store: Store,
    rank: int,
    size: int,
    timeout: timedelta,
    listen: Mapping[str, str],
    copies: int,
    *,
    lazily: bool = False,
) -> Any:
    """Create a gloo backend by a rendezvous in `store`, without registering a group in torch.distributed.

    `listen` has a ``hostname``, an ``interface``, or nothing for torch's choice. `dist.new_group` is no alternative: it
    needs all ranks of the world, or members that have made the same groups before, and it sorts the ranks.

    Each pair of ranks gets `copies` connections per interface. A message takes the one at its tag modulo their number.
    If `lazily`, a pair connects at its first message, on the first interface, and the caller must keep `store` alive.

    Raises:
        RuntimeError: some rank did not connect in time.
    """
    kind = _part("distributed.ProcessGroupGloo", "use a build of torch that has gloo")
    interfaces = filter(None, os.environ.get("GLOO_SOCKET_IFNAME", "").split(","))
    places = [listen] if listen else [{"interface": name} for name in interfaces]
    mode = {"lazy_init": lazily} if can_connect_lazily() else {}
    used_places = places[:1] if lazily else places
    devices = [kind.create_device(**place, **mode) for place in used_places]
    devices = devices or [kind.create_default_device(**mode)]
    options = _part("distributed.ProcessGroupGloo._Options", "use a build of torch that has gloo")()
    options._timeout = timeout
    options._devices = [device for device in devices for _ in range(copies)]
    return kind(store, rank, size, options)


def count_connections(gloo: Any) -> int:
    """Return how many connections each pair of ranks of a gloo backend has."""
    return len(getattr(get_options(gloo, "cpu"), "_devices", [None]))


def connect_device(
    name: str,
    store: Store,
    rank: int,
    size: int,
    timeout: timedelta,
    device: torch.device,
    group: Any,
    subset: list[int] | None = None,
    group_name: str | None = None,
) -> Any:
    """Create an unregistered NCCL or XCCL backend, with the backend class and the options of the user's `group`.

    `subset` lists the global ranks that take part; None means all ranks of `group`. The option ``split_from`` is not
    copied, because splitting a communicator would need all ranks of the world. If the ranks pass different groups, they
    need a common `group_name`, because nccl2 meets under that name.
    """
    kind = type(_get_backend(group, device.type))  # what "nccl" stands for depends on the release and the environment
    inherited = get_options(group, device.type)
    if any(kind is getattr(dist, known, None) for other, known in _BACKENDS.items() if other != "gloo"):
        options = kind.Options() if inherited is None else type(inherited)()  # "nccl-lazy" takes another class's
    else:  # a wrapper, such as that of torchcomms
        kind = _part(f"distributed.{_BACKENDS[name]}", 'make the group with backend="gloo"')
        options = getattr(dist, _BACKENDS["xccl" if name == "xccl" else "nccl"]).Options()
    for option in ("is_high_priority_stream", "config", "global_ranks_in_group"):
        if hasattr(inherited, option):
            setattr(options, option, getattr(inherited, option))
    if subset is not None:
        options.global_ranks_in_group = subset
    if hasattr(inherited, "group_name"):
        suffix = "" if subset is None else f":{zlib.crc32(str(subset).encode()):08x}"
        options.group_name = f"{group_name or inherited.group_name}:ptcollect{suffix}"
    options._timeout = timeout
    backend = _build_backend(kind, (store, rank, size, options), device)
    backend.eager_connect_single_device(device)  # while all ranks are here: the first batch may be between two of them
    return backend


def _build_backend(kind: Any, arguments: tuple[Any, ...], device: torch.device) -> Any:
    # nccl2 connects when it is built, by default on a GPU that it guesses from the rank (pytorch#192895).
    if _is_nccl2(kind):
        with suppress(TypeError):  # in torch 2.14 it takes no device, and connects later
            return kind(*arguments, device_id=device)
    return kind(*arguments)


def _is_nccl2(kind: type) -> bool:
    return kind.__name__ in (_BACKENDS["nccl2"], _BACKENDS["nccl-lazy"])


_COLLECTIVES = {
    "reduce_scatter": ("reduce_scatter_single", "_reduce_scatter_base"),
    "all_to_all": ("all_to_all_single", "alltoall_base"),
    "all_gather": ("all_gather_single", "_allgather_base"),
}
"""The methods of a backend, by their names in newer and in older releases."""


def start_collective(backend: Any, kind: str, out: torch.Tensor, given: torch.Tensor) -> Any:
    """Start the collective `kind` with equal-sized chunks per rank on a non-gloo `backend`, and return its Work."""
    newer, older = _COLLECTIVES[kind]
    start = getattr(backend, newer, None) or getattr(backend, older)
    return start(out, given, [], []) if kind == "all_to_all" else start(out, given)


def start_all_reduces(backend: Any, tensors: list[torch.Tensor], timeout: timedelta) -> Any:
    """Start a coalesced, in-place NCCL all-reduce that sums each of `tensors`, and return its Work."""
    options = torch._C._distributed_c10d.AllreduceCoalescedOptions()
    options.timeout = timeout
    return backend.allreduce_coalesced(tensors, options)


def retains_tensors(backend: Any, device: torch.device) -> bool:
    """Return whether `backend` keeps the memory of an operation from being reused, and `borrow_memory` prevents that.

    The legacy NCCL backend does so until the device has run the operation, which can be a backward pass after the
    launch: it calls ``record_stream``, and its watchdog holds some tensors. Other allocators than torch's own reject an
    address that they have not returned.

    So up to torch 2.14, an allocator such as ``backend:cudaMallocAsync`` can take twice the gradient.
    """
    is_legacy_nccl = type(backend).__name__ == _BACKENDS["nccl"]
    return is_legacy_nccl and device.type == "cuda" and torch.cuda.get_allocator_backend() == "native"


def borrow_memory(tensor: torch.Tensor) -> torch.Tensor:
    """Return an alias of `tensor` that does not own its memory, so the caller must keep `tensor` while it is in use."""
    memory = tensor.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), memory.device, memory.nbytes())
    return tensor.new_empty(0).set_(storage, tensor.storage_offset(), tensor.shape, tensor.stride())


def expects_shutdown(backend: Any) -> bool:
    """Return whether `backend` warns if it is freed without ``shutdown``, even after ``abort``."""
    return _is_nccl2(type(backend))


@contextmanager
def defer_communicators() -> Iterator[Any]:
    """Make groups created in the block connect only at their first collective; yield the ``pg_options`` to pass."""
    world: Any = dist.group.WORLD
    device = world.bound_device_id
    if device is not None and _is_nccl2(type(backend := _get_backend(world, device.type))):
        # The device stays bound, because nccl2 would otherwise guess one.
        options = type(backend.options)()
        if hasattr(options, "lazy_init"):
            options.lazy_init = True
        yield options
        return
    world.bound_device_id = None  # other backends connect early only on a bound device
    try:
        yield None
    finally:
        world.bound_device_id = device


def wrap_backend(backend: Any, device: torch.device) -> Any:
    """Wrap `backend` in an unregistered ProcessGroup, which batched sends and receives need to be coalesced."""
    kind: Any = dist.ProcessGroup
    group = kind(backend.rank(), backend.size())
    group.bound_device_id = getattr(backend, "bound_device_id", device)  # registering copies it to the backend
    group._register_backend(device, kind.BackendType.CUSTOM, backend)
    return group
