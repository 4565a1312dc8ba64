"""Converts state that an earlier release saved to the current layout.

A rank state has no version, so migrations go by structure: they run when a state does not fit, and leave a current
one unchanged. Paths are migrated here; each stage migrates its own entries in `Stage.migrate`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from ptcollect.foundation.leaves.modules import without_wrappers
from ptcollect.foundation.state.layout import Keepers, StageStates
from ptcollect.foundation.state.partial import complete_residuals


def migrate_stages(
    saved: Sequence[Any], keepers: Keepers, expected: StageStates, paths: Collection[str]
) -> StageStates:
    """Return the stages' states in the current layout; `expected` is the initial state for the leaves `paths`."""
    return tuple(
        stage.migrate(complete_residuals(_rename_paths(own, paths), stage, paths), layout)
        if isinstance(own, dict)
        else own
        for stage, own, layout in zip(keepers.values(), saved, expected, strict=True)
    )


def _rename_paths(entry: Any, paths: Collection[str]) -> Any:
    """Remove the torch.compile, activation checkpointing and DDP prefixes that format 0 kept in leaf paths."""
    if type(entry) is not dict:
        return entry
    renamed: dict[Any, Any] = {}
    for key, value in entry.items():
        path = _find_path(key, paths) if isinstance(key, str) else key
        renamed[key if path in entry or path in renamed else path] = _rename_paths(value, paths)
    return renamed


def _find_path(name: str, paths: Collection[str]) -> str:
    path = without_wrappers(name)
    if path in paths or "module." not in path:
        return path
    # A model may have a submodule called "module" too, so DDP's is removed only if that gives the path of a leaf.
    parts = path.split(".")
    candidates = (".".join(parts[:i] + parts[i + 1 :]) for i, part in enumerate(parts) if part == "module")
    return next((candidate for candidate in candidates if candidate in paths), path)
