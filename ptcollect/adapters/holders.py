"""Strong references from a model to its handles, which keep a handle alive as long as the model."""

from __future__ import annotations

from collections import OrderedDict
from inspect import getattr_static
from typing import Any

from torch import Tensor, nn

_HANDLES = "_ptcollect_handles"


class _Handles(list[object]):
    """A holder's handles. Copies and pickles get an empty container, which loads without ptcollect."""

    def __reduce__(self) -> tuple[Any, ...]:
        return OrderedDict, ()  # unlike `list`, it is allowed with ``weights_only=True``


def list_holders(model: nn.Module) -> list[nn.Module | Tensor]:
    """Return the objects that keep the handle of `model` alive: itself, and the modules that own its parameters.

    If no module has a ``forward``, as in a ``ParameterList``, the program can use only the parameters, so they hold it
    too. Those of other models must not: DDP's reducer or a stored activation refers to them from C++, which would hide
    the cycle from the garbage collector.
    """
    modules = list(model.modules())
    owners = [each for each in modules if each is model or next(each.parameters(recurse=False), None) is not None]
    can_run = any(getattr_static(each, "forward", None) is not nn.Module.forward for each in modules)
    return [*owners] if can_run else [*owners, *model.parameters()]


def hold_handle(holder: nn.Module | Tensor, handle: object) -> None:
    """Keep `handle` alive as long as `holder`."""
    vars(holder)[_HANDLES] = _Handles([*filter(None, vars(holder).get(_HANDLES, ())), handle])


def release_handle(holder: nn.Module | Tensor, handle: object) -> None:
    """Undo `hold_handle`."""
    others = [each for each in vars(holder).pop(_HANDLES, ()) if each is not handle]
    vars(holder).update({_HANDLES: _Handles(others)} if others else {})
