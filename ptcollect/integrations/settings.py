"""Keeps the settings of optimizers and schedulers that a user has changed for a resume.

A framework loads one rank's settings into all ranks, with the user's edits. A parameter pipeline then restores each
rank's own, which differ if a GradScaler has skipped steps. A loaded value that no rank has saved is therefore an edit.
If the framework has loaded no optimizer, the schedule is merely at its start, which alone is no edit.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from torch import Tensor

# Those of wrappers that take **kwargs, and those that torch's schedulers add.
_USUAL_KEYS = {"lr", "weight_decay", "betas", "initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum"}
_PROGRESS_KEYS = {"last_epoch", "_step_count", "_last_lr", "_schedulers"}  # of torch's schedulers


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
        self._values, self._had_state = values, _has_state(optimizers)
        self.texts = {place: text for place, value in values.items() if (text := _describe(value))}
        """The values in a form that ranks can exchange and compare."""

    def restore_edits(self, saved_texts: Iterable[Mapping[SettingKey, str]]) -> None:
        """Set each value again that is in none of `saved_texts`, the `texts` that the ranks have saved."""
        saved = {item for texts in saved_texts for item in texts.items()}
        edits = [place for place, _ in self.texts.items() - saved]
        was_unloaded = not self._had_state and _has_state(self._optimizers)
        if was_unloaded and all(map(self._is_progress, edits)):
            return
        for place in edits:
            value = self._values[place]
            if isinstance(place.owner, int):
                self._optimizers[place.owner].param_groups[place.group][place.key] = value
            else:
                scheduler = self._schedulers[place.owner]
                scheduler.load_state_dict(scheduler.state_dict() | {place.key: value})

    def _is_progress(self, place: SettingKey) -> bool:
        """Return whether a scheduler's steps change the value at `place`."""
        if isinstance(place.owner, str):
            return place.key in _PROGRESS_KEYS
        origin = {"lr": "initial_lr", "momentum": "max_momentum", "betas": "max_momentum"}.get(place.key)
        return origin in self._optimizers[place.owner].param_groups[place.group]


def _has_state(optimizers: list[Any]) -> bool:
    return any(getattr(optimizer, "state", None) for optimizer in optimizers)


def _list_setting_keys(optimizer: Any) -> set[str]:
    """Return the keys of a group that are known to be settings. Others may be state, such as a count of steps."""
    keys = set(_USUAL_KEYS)
    for kind in type(optimizer).__mro__[:-1]:
        with suppress(TypeError, ValueError):  # a compiled class may have no signature
            keys.update(inspect.signature(kind.__init__).parameters)  # type: ignore[misc]
    return keys - {"params"}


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
