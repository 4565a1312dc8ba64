"""Strong references from a model to its handles, which keep a handle alive as long as the model."""

from __future__ import annotations

import weakref
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

_HANDLES = "_ptcollect_handles"
_CONTAINERS = (nn.ParameterList, nn.ParameterDict, nn.ModuleList, nn.ModuleDict)


class _Handles(list[object]):
    """A holder's handles. Copies and pickles get an empty container, which loads without ptcollect."""

    def __reduce__(self) -> tuple[Any, ...]:
        return OrderedDict, ()  # unlike `list`, it is allowed with ``weights_only=True``


def list_holders(model: nn.Module) -> list[nn.Module | Tensor]:
    """Return the objects that keep the handle of `model` alive: itself, and the modules that own its parameters.

    If `model` consists of torch's containers, such as a ``ParameterList``, the program uses only its parameters, so
    they hold it too. Those of other models must not: DDP's reducer or a stored activation refers to them from C++,
    which would hide the cycle from the garbage collector.
    """
    modules = list(model.modules())
    owners = [each for each in modules if each is model or next(each.parameters(recurse=False), None) is not None]
    is_container = all(type(each) in _CONTAINERS for each in modules)
    return [*owners, *model.parameters()] if is_container else [*owners]


@contextmanager
def suspend_holds(params: Iterable[Tensor]) -> Iterator[None]:
    """Let a garbage collection free the handles that only `params` hold, because a new handle takes them over."""
    held = [(param, list(map(weakref.ref, vars(param).pop(_HANDLES)))) for param in params if _HANDLES in vars(param)]
    try:
        yield
    finally:
        for param, references in held:
            for handle in filter(None, (reference() for reference in references)):
                hold_handle(param, handle)


def hold_handle(holder: nn.Module | Tensor, handle: object) -> None:
    """Keep `handle` alive as long as `holder`."""
    vars(holder)[_HANDLES] = _Handles([*filter(None, vars(holder).get(_HANDLES, ())), handle])


def release_handle(holder: nn.Module | Tensor, handle: object) -> None:
    """Undo `hold_handle`."""
    others = [each for each in vars(holder).pop(_HANDLES, ()) if each is not handle]
    vars(holder).update({_HANDLES: _Handles(others)} if others else {})
