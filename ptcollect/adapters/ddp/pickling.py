"""Pickling a communication hook: leaving out options that cannot be saved, and reading earlier releases' pickles."""

from __future__ import annotations

import pickle
from typing import Any

import torch.distributed as dist

from ptcollect.adapters.handle import Handle
from ptcollect.adapters.watch.drift import DriftCheck
from ptcollect.foundation.options import RunOptions
from ptcollect.interpreters.step.usage import Usage


def drop_unpicklable(given: RunOptions) -> tuple[dict[str, Any], list[str]]:
    """Return the `given` options with None for each value that cannot be pickled, and the names of those options."""
    options = {name: None if value is dist.group.WORLD else value for name, value in given.items()}
    unsaved = [name for name in ("group", "loss_scale", "weight") if not _can_pickle(options.get(name))]
    return options | dict.fromkeys(unsaved), unsaved


def upgrade_attributes(saved: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of a pickled hook of any release, in the form that this release pickles."""
    attributes = dict(saved)
    attributes.setdefault("_state", attributes.pop("state", None))
    if "_meter" not in saved:
        attributes |= vars(Handle(saved["pipeline"], saved["_options"]))
        attributes |= {"_unsaved": [], "_expected": None}
    # Until 0.8, the options included the meter and other facts that now belong to the `Caller`.
    options = attributes["_options"]
    attributes["_options"] = {name: options[name] for name in options if name in RunOptions.__annotations__}
    attributes.setdefault("_has_group", attributes["_options"]["group"] is not None)
    if not attributes.get("drift"):
        attributes["drift"] = DriftCheck()
    if not attributes.get("_expected"):
        names = attributes["_names"] or {}
        attributes["_expected"] = Usage(frozenset(names.values()))
    return attributes


def _can_pickle(value: object) -> bool:
    try:
        pickle.dumps(value)
    except (TypeError, AttributeError, pickle.PicklingError):
        return False
    return True
