"""Finding the copies of a model, such as an EMA, that a framework's callbacks and registered objects hold."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor, nn

from ptcollect.foundation.leaves.modules import buffers_of, parameters_of
from ptcollect.foundation.leaves.tree import Leaves


def find_copies(owner: Any, params: Leaves, selected: Leaves) -> Iterator[Leaves]:
    """For each copy of the model in `owner`, such as an EMA, yield its tensors that match `selected`, by name.

    If `owner` is a module, it is itself the copy. Otherwise its attributes are searched for dicts keyed by parameter
    name, and for lists in the order of `params` or of the trainable `params`.
    """
    for value in [owner] if isinstance(owner, nn.Module) else list(getattr(owner, "__dict__", {}).values()):
        if value is owner:
            named = parameters_of(owner) | buffers_of(owner)
            entries: Mapping[Any, Any] = {name.removeprefix("module."): x for name, x in named.items()}  # AveragedModel
        else:
            entries = value if isinstance(value, Mapping) else _name_tensors(value, params)
        if copy := {name: entries[name] for name, x in selected.items() if name in entries and _fits(entries[name], x)}:
            yield copy


def _name_tensors(value: Any, params: Leaves) -> Leaves:
    for chosen in (params, {name: param for name, param in params.items() if param.requires_grad}):
        if isinstance(value, (list, tuple)) and len(value) == len(chosen) and all(map(_fits, value, chosen.values())):
            return dict(zip(chosen, value, strict=True))
    return {}


def _fits(value: Any, like: Tensor) -> bool:
    return isinstance(value, Tensor) and value.shape == like.shape and value.is_floating_point()
