"""Makes Lightning Fabric's ``load`` load a handle from a sharded checkpoint, as it does from one file.

From a folder, Fabric loads only modules and optimizers. It replaces every other entry of the user's dict with the saved
value, so the handle would restart without a message.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

from ptcollect.adapters.attachment import Attachment
from ptcollect.adapters.checkpoint import PerRank
from ptcollect.foundation.torch_internals.methods import Patch, SharedPatches


def follow_fabric_loads(handle: Attachment) -> None:
    """Let ``Fabric.load`` load `handle`, until that is removed. This imports nothing."""
    for module, patches in _PATCHES.items():
        if module in sys.modules:
            patches.hold(handle)
            handle.on_remove(functools.partial(patches.release, handle))


def _list_patches(module: str) -> list[Patch]:
    return [Patch(sys.modules[module].Fabric, "load", _wrap_load)]


def _wrap_load(load: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(load)
    def load_with_handles(fabric: Any, path: Any, state: Any = None, *args: Any, **kwargs: Any) -> Any:
        entries = state if isinstance(state, dict) else {}
        handles = {key: each for key, each in entries.items() if isinstance(each, (Attachment, PerRank))}
        remainder = load(fabric, path, state, *args, **kwargs)
        for key, handle in handles.items():
            saved, entries[key] = entries[key], handle
            if saved is not handle:
                handle.load_state_dict(saved)
        return remainder

    return load_with_handles


_PATCHES = {
    module: SharedPatches(functools.partial(_list_patches, module))
    for module in ("lightning.fabric.fabric", "lightning_fabric.fabric")
}
