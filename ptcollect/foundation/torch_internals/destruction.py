"""Notifications of ``destroy_process_group``, for which torch has no hook."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from torch.distributed import distributed_c10d

from ptcollect.foundation.torch_internals.methods import Patch

_listeners: dict[Callable[[], None], None] = {}


def call_after_destruction(listener: Callable[[], None]) -> None:
    """Call `listener` whenever torch has destroyed or aborted a process group, up to and including the default one."""
    _listeners[listener] = None
    for patch in _PATCHES:
        patch.install()


def _unregister_groups(unregister: Callable[..., None], *args: Any) -> None:
    unregister(*args)
    listeners = list(_listeners)
    if not distributed_c10d.is_initialized():
        _listeners.clear()
        for patch in _PATCHES:
            patch.restore()
    for listener in listeners:
        listener()


# Programs import destroy_process_group by name, but it looks these up at each call.
_PATCHES = [
    Patch(distributed_c10d, name, functools.partial(functools.partial, _unregister_groups))
    for name in ("_unregister_all_process_groups", "_unregister_process_group")
    if hasattr(distributed_c10d, name)
]
