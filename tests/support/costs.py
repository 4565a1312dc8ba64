"""Helpers that count the cost of a call without timing it: bytes allocated, bytes copied and function calls.

The calls run on rank 0 of a fake group that echoes its messages (`echo_transport`). All library code runs, but without
sockets, so no count depends on timing.
"""

from __future__ import annotations

import functools
import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from ptcollect.kernels.pool import release_idle_blocks
from tests.support.echo_transport import Posted, echo_group

__all__ = ["Memory", "Posted", "calls", "clear_caches", "echo_group", "memory"]

_CACHE = type(functools.cache(int))
COPIES = (
    "copy_",
    "_foreach_copy_",
    "clone",
    "cat",
    "split_with_sizes_copy",
    "_to_copy",
    "stack",
    "index_select",
    "index_put_",
)


@dataclass
class Memory:
    """Allocation and copy counters for the torch operations inside a `memory()` block."""

    allocated: int = 0
    """Bytes of all new storages, also of those that were freed at once."""
    copied: int = 0
    """Bytes written by copy operations, including dtype conversions."""
    operations: int = 0
    """Torch operations of all kinds."""
    by_operation: Counter[str] = field(default_factory=Counter)
    """Allocated bytes by operation name, for failure messages."""


class _Watch(TorchDispatchMode):
    def __init__(self, memory: Memory) -> None:
        super().__init__()
        self.memory = memory

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = function(*args, **(kwargs or {}))
        before = {_storage(each) for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)}
        name = function.overloadpacket.__name__
        self.memory.operations += 1
        if name == "copy_" and args[0].data_ptr() == args[1].data_ptr():
            return out  # onto itself: torch moves nothing
        for tensor in tree_leaves(out):
            if not isinstance(tensor, Tensor):
                continue
            if _storage(tensor) not in before:
                self.memory.allocated += tensor.untyped_storage().nbytes()
                self.memory.by_operation[name] += tensor.untyped_storage().nbytes()
            if name in COPIES:
                self.memory.copied += tensor.nbytes
        return out


def _storage(tensor: Tensor) -> int:
    return tensor.untyped_storage()._cdata


@contextmanager
def memory() -> Iterator[Memory]:
    """Count the bytes that this thread's torch operations allocate and copy inside the block."""
    seen = Memory()
    with _Watch(seen):
        yield seen


def clear_caches() -> None:
    """Clear the package's LRU caches, so that earlier tests do not affect the measured number of function calls.

    Looking up a key that equals a key cached by an earlier test would cost extra `__eq__` calls.
    """
    modules = [module for name, module in sys.modules.items() if name.startswith("ptcollect.")]
    for value in [value for module in modules for value in vars(module).values()]:
        if isinstance(value, _CACHE) and value.cache_parameters()["maxsize"] is not None:
            value.cache_clear()
    release_idle_blocks()  # each size that the pool has seen costs a call in every allocation


def calls(run: Callable[[], object], made_in: str = "") -> int:
    """Count the calls of Python and C functions while `run` runs, from the files whose paths begin with `made_in`."""
    count = 0

    def profile(frame: Any, event: str, argument: Any) -> None:
        nonlocal count
        if event in ("call", "c_call"):
            count += (frame.f_back if event == "call" else frame).f_code.co_filename.startswith(made_in)

    before = sys.getprofile()
    gc.disable()  # a collection would run the finalizers of earlier tests, and count them
    sys.setprofile(profile)
    try:
        run()
    finally:
        sys.setprofile(before)
        gc.enable()
    return count
