"""Keeps the settings of optimizers and schedulers that a user has changed for a resume.

A framework loads one rank's settings into all ranks, with the user's edits. A parameter pipeline then restores each
rank's own, which differ if a GradScaler has skipped steps. A loaded value that no rank has saved is therefore an edit.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from torch import Tensor

# Those of wrappers that take **kwargs, and those that torch's schedulers add.
_USUAL_KEYS = {"lr", "weight_decay", "betas", "initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum"}


class SettingKey(NamedTuple):
    """Where a setting is."""

    owner: int | str
    """The index of an optimizer, or the name of a scheduler."""
    group: int
    key: str


class Settings:
    """The plain values in the parameter groups of `optimizers` and in the state of `schedulers`, as they are now."""

    def __init__(self, optimizers: list[Any], schedulers: Mapping[str, Any]) -> None:
        self._optimizers, self._schedulers = optimizers, schedulers
        values: dict[SettingKey, Any] = {}
        for index, optimizer in enumerate(optimizers):
            keys = _list_setting_keys(optimizer)
            for number, group in enumerate(optimizer.param_groups):
                values |= {SettingKey(index, number, key): group[key] for key in group.keys() & keys}
        for name, scheduler in schedulers.items():
            if isinstance(state := scheduler.state_dict(), dict):
                values |= {SettingKey(name, 0, key): value for key, value in state.items()}
        self._values = values
        self.texts = {place: text for place, value in values.items() if (text := _describe(value))}
        """The values in a form that ranks can exchange and compare."""

    def restore_edits(self, saved_texts: Iterable[Mapping[SettingKey, str]]) -> None:
        """Set each value again that is in none of `saved_texts`, the `texts` that the ranks have saved."""
        saved = {item for texts in saved_texts for item in texts.items()}
        for place, _ in self.texts.items() - saved:
            value = self._values[place]
            if isinstance(place.owner, int):
                self._optimizers[place.owner].param_groups[place.group][place.key] = value
            else:
                scheduler = self._schedulers[place.owner]
                scheduler.load_state_dict(scheduler.state_dict() | {place.key: value})


def _list_setting_keys(optimizer: Any) -> set[str]:
    """Return the keys of a group that are known to be settings. Others may be state, such as a count of steps."""
    constructors = [vars(kind)["__init__"] for kind in type(optimizer).__mro__[:-1] if "__init__" in vars(kind)]
    arguments = {name for each in constructors for name in inspect.signature(each).parameters}
    return (arguments | _USUAL_KEYS) - {"params"}


def _describe(value: object) -> str:
    """Return a text that is equal for equal values; empty for what is not a plain value."""
    if isinstance(value, Tensor):
        return repr(value.item()) if value.numel() == 1 else ""
    if isinstance(value, dict):
        return _describe(list(value.items()))
    if isinstance(value, (list, tuple)):
        texts = list(map(_describe, value))
        return repr(texts) if all(texts) else ""
    return repr(value) if value is None or isinstance(value, (int, float, str)) else ""
