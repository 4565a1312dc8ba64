"""Strong references from modules to their handles, which keep a handle alive as long as its model."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

from torch import nn

_HANDLES = "_ptcollect_handles"


class _Handles(list[object]):
    """A module's handles. Copies and pickles get an empty container, which loads without ptcollect."""

    def __reduce__(self) -> tuple[Any, ...]:
        return OrderedDict, ()  # unlike a list, this call is allowed under weights_only=True


def hold_handle(module: nn.Module, handle: object) -> None:
    """Keep `handle` alive as long as `module`."""
    vars(module)[_HANDLES] = _Handles([*filter(None, vars(module).get(_HANDLES, ())), handle])


def release_handle(module: nn.Module, handle: object) -> None:
    """Undo `hold_handle`."""
    others = [each for each in vars(module).pop(_HANDLES, ()) if each is not handle]
    vars(module).update({_HANDLES: _Handles(others)} if others else {})
