"""Tells the settings in an optimizer's parameter groups from its state."""

from __future__ import annotations

import inspect
from contextlib import suppress
from typing import Any

# Those of wrappers that take **kwargs, and those that torch's schedulers add.
_USUAL_SETTINGS = {"lr", "weight_decay", "betas", "initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum"}


def list_setting_keys(optimizer: Any) -> set[str]:
    """Return the keys of a group that are known to be settings. Others may be state, such as a count of steps."""
    keys = set(_USUAL_SETTINGS)
    for kind in type(optimizer).__mro__[:-1]:
        with suppress(TypeError, ValueError):  # a compiled class may have no signature
            keys.update(inspect.signature(kind.__init__).parameters)  # type: ignore[misc]
    return keys - {"params"}
