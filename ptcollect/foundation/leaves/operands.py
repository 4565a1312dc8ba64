"""The arguments of a torch function whose values enter its result, for code that follows values through operations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from ptcollect.foundation.leaves.traced import split_tensors

_DETACHING = ("detach", "data", "grad", "_base")
_WITH_TEMPLATE = ("to", "type_as", "view_as", "reshape_as", "expand_as")


def _select_arguments(function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return the arguments whose derivative reaches the result of `function`, and not those that only give a form."""
    name = getattr(function, "__name__", "")
    if name == "__get__":
        name = getattr(function.__self__, "__name__", "")
    if name in _DETACHING or name.endswith("_like") or name.startswith("new_"):
        return ()
    return args[:1] if name in _WITH_TEMPLATE else (args, dict(kwargs))


def select_operands(function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Tensor]:
    """Return the tensors whose derivative reaches the result of `function`."""
    return split_tensors(_select_arguments(function, args, kwargs))[0]
