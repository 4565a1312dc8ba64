"""How modules keep their handles alive, and whether a handle is being pickled as a part of its model."""

from __future__ import annotations

import gc
from typing import Any
from weakref import WeakValueDictionary

from torch import nn

_HANDLES = "_ptcollect_handles"
_markers: WeakValueDictionary[int, set[None]] = WeakValueDictionary()
"""Has entries while an attached module is being pickled: a pickler keeps all that it has written alive."""


class _Handles(list[object]):
    """A module's handles. Copies and pickles get an empty list, which loads without ptcollect."""

    def __reduce__(self) -> tuple[Any, ...]:
        marker: set[None] = set()  # the one built-in container that can be referenced weakly
        _markers[id(marker)] = marker
        return list, (marker,)


def hold_handle(module: nn.Module, handle: object) -> None:
    """Keep `handle` alive as long as `module`."""
    vars(module)[_HANDLES] = _Handles([*filter(None, vars(module).get(_HANDLES, ())), handle])


def release_handle(module: nn.Module, handle: object) -> None:
    """Undo `hold_handle`."""
    others = [each for each in vars(module).pop(_HANDLES, ()) if each is not handle]
    vars(module).update({_HANDLES: _Handles(others)} if others else {})


def is_pickled_with_model(handle: object, model: nn.Module) -> bool:
    """Return whether a pickler has reached `handle`, which belongs to `model`, through an attribute of a module."""
    if _markers:
        gc.collect()  # the pickler of an earlier torch.save is part of a reference cycle
    if not _markers and handle in vars(model).get(_HANDLES, ()):
        return False
    # The module may be one around `model`, to which nothing but the garbage collector leads.
    holders = [each for each in gc.get_referrers(handle) if type(each) in (dict, list, tuple) or _is_module(each)]
    return any(map(_is_module, holders)) or any(map(_is_module, gc.get_referrers(*holders)))


def _is_module(value: object) -> bool:
    """Return whether `value` is a module, or the dict of its attributes."""
    return issubclass(type(value), nn.Module) or (type(value) is dict and "_modules" in value and "_buffers" in value)
