"""Notifications of ``destroy_process_group``, for which torch has no hook."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from torch.distributed import distributed_c10d

_listeners: list[Callable[[], None]] = []


@functools.cache
def call_after_destruction(listener: Callable[[], None]) -> None:
    """From now on, call `listener` whenever torch has destroyed or aborted a process group."""
    _wrap_destruction()
    _listeners.append(listener)


@functools.cache
def _wrap_destruction() -> None:
    # Programs import destroy_process_group by name, but it looks these up at each call.
    for name in ("_unregister_all_process_groups", "_unregister_process_group"):
        if hasattr(distributed_c10d, name):
            setattr(distributed_c10d, name, functools.partial(_unregister_groups, getattr(distributed_c10d, name)))


def _unregister_groups(unregister: Callable[..., None], *args: Any) -> None:
    unregister(*args)
    for listener in _listeners:
        listener()
