"""The stored format of a pickled communication hook: its counters as plain values, and the options it can keep."""

from __future__ import annotations

import pickle
from dataclasses import asdict
from typing import Any

import torch.distributed as dist

from ptcollect.engine.call.metrics import Meter, Traffic
from ptcollect.engine.call.usage import Usage
from ptcollect.errors import PipelineError
from ptcollect.foundation.options import RunOptions

HOOK_FORMAT = 7
"""The format of `DDPHook.__getstate__`. Up to format 6, a pickle held the hook's attributes, and no number."""

_COUNTERS = (
    "seconds_waited",
    "seconds_exposed",
    "skipped",
    "measured",
    "bytes_between_nodes",
    "dense_bytes",
    "dense_bytes_between_nodes",
)


def check_hook_format(version: int) -> None:
    """Raise a PipelineError if a newer release has pickled the hook."""
    if version > HOOK_FORMAT:
        raise PipelineError(
            f"the pickled DDP hook has format {version}, and this release of ptcollect reads formats 0 to "
            f"{HOOK_FORMAT}; upgrade ptcollect to load it"
        )


def drop_unpicklable(given: RunOptions) -> tuple[dict[str, Any], list[str]]:
    """Return the `given` options with None for each value that cannot be pickled, and the names of those options."""
    options = {name: None if value is dist.group.WORLD else value for name, value in given.items()}
    unsaved = [name for name in ("group", "loss_scale", "weight") if not _can_pickle(options.get(name))]
    return options | dict.fromkeys(unsaved), unsaved


def save_meter(meter: Meter) -> dict[str, Any]:
    """Return the counters of `meter` as plain values."""
    return {name: getattr(meter, name) for name in _COUNTERS} | {"traffic": asdict(meter.traffic)}


def load_meter(saved: dict[str, Any]) -> Meter:
    """Undo `save_meter`. A counter that `saved` lacks is zero."""
    counters = {name: saved[name] for name in _COUNTERS if name in saved}
    return Meter(Traffic(**saved["traffic"]), **counters)


def save_usage(usage: Usage) -> dict[str, list[str]]:
    """Return `usage` as plain values."""
    return {"paths": sorted(usage.paths), "sparse": sorted(usage.sparse), "doubts": sorted(usage.doubts)}


def load_usage(saved: dict[str, list[str]]) -> Usage:
    """Undo `save_usage`."""
    return Usage(frozenset(saved["paths"]), frozenset(saved["sparse"]), frozenset(saved["doubts"]))


def _can_pickle(value: object) -> bool:
    try:
        pickle.dumps(value)
    except (TypeError, AttributeError, pickle.PicklingError):
        return False
    return True
