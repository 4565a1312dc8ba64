"""Reads the pickles of earlier releases, which name classes by their modules and hold their attributes."""

from __future__ import annotations

import dataclasses
import math
import pkgutil
import sys
import types
from functools import partial
from typing import Any

from ptcollect.foundation.options import RunOptions

_MOVED = {
    # Pipelines of 0.1
    "chain:Chain": "stages.chain:Chain",
    "chain:Prefix": "stages.chain:Prefix",
    "codecs.sign:_Sign": "codecs.sign:Sign",
    "maps:_ClipByGlobalNorm": "stages.global_norm:ClipByGlobalNorm",
    "maps:_ClipByValue": "stages.maps:_ClipByValue",
    "maps:_Scale": "stages.maps:_Scale",
    "maps:_Stateless": "stages.maps:_Stateless",
    "parameters.diloco:DiLoCo": "transforms.parameters.diloco:DiLoCo",
    "parameters.local_sgd:LocalSgd": "transforms.parameters.local_sgd:LocalSgd",
    "parameters.local_sgd:PostLocalSgd": "transforms.parameters.local_sgd:LocalSgd",
    "parameters.outer:Nesterov": "transforms.parameters.outer:Nesterov",
    "parameters.outer:Sgd": "transforms.parameters.outer:Sgd",
    "parameters.streaming_diloco:StreamingDiLoCo": "transforms.parameters.streaming_diloco:StreamingDiLoCo",
    "partition:Partition": "stages.partition:Partition",
    "piecewise:Piecewise": "stages.piecewise:Piecewise",
    "pipeline:Wrapped": "stages.transform:Wrapped",
    "reducers.reducer:Reducer": "reducers.factory:Reducer",
    "topologies.topology:Part": "migrations.pickles:_Unused",
    "topologies.topology:Turn": "migrations.pickles:_Unused",
    # Functions
    "engine.functional.moves:axis_index": "engine.functional.axes:axis_index",
    # Links, plans and simulations
    "interpreters.planning.cluster:Cluster": "engine.simulation.cluster:Cluster",
    "interpreters.planning.link:Link": "engine.simulation.link:Link",
    "interpreters.planning.link:TwoLevel": "engine.simulation.link:TwoLevel",
    "interpreters.planning.memory:estimate_peak": "engine.simulation.plan:estimate_peak",
    "interpreters.planning.plan:Plan": "engine.simulation.plan:Plan",
    "interpreters.planning.simulate:Simulation": "engine.simulation.simulate:Simulation",
    "interpreters.planning.timeline:Message": "engine.simulation.timeline:Message",
    "interpreters.planning.timeline:Span": "engine.simulation.timeline:Span",
    "interpreters.planning.timeline:Timeline": "engine.simulation.timeline:Timeline",
    "planning.link:Link": "engine.simulation.link:Link",
    "planning.link:TwoLevel": "engine.simulation.link:TwoLevel",
    # Whole models with a hook or a handle
    "adapters.ddp:DDPHook": "adapters.ddp.hook:DDPHook",
    "adapters.ddp.inputs:_inspect_inputs": "adapters.rollback:_inspect_inputs",
    "adapters.ddp_control:_clear_flags": "adapters.ddp.control:_clear_flags",
    "adapters.ddp_control:_restore_flags": "adapters.ddp.control:_restore_flags",
    "adapters.drift:DriftCheck": "adapters.checks.drift:DriftCheck",
    "adapters.overlap:Overlap": "adapters.plain.overlap:Overlap",
    "adapters.overlap_handle:Overlap": "adapters.plain.overlap:Overlap",
    "adapters.plain.overlap_handle:Overlap": "adapters.plain.overlap:Overlap",
    "adapters.watch.ddp_inputs:_inspect_inputs": "adapters.rollback:_inspect_inputs",
    "adapters.watch.drift:DriftCheck": "adapters.checks.drift:DriftCheck",
    "adapters.parameters.skipped_steps:_report_forward": "migrations.pickles:_ignore",
    "adapters.watch.empty_passes:EmptyPassCheck": "migrations.pickles:_ignore",
    "foundation.deprecated:ignore_forward": "migrations.pickles:_ignore",
    "interpreters.step.meter:Meter": "engine.call.metrics:Meter",
    "interpreters.step.traffic:Traffic": "engine.call.metrics:Traffic",
    "interpreters.step.usage:Usage": "engine.call.usage:Usage",
    "interpreters.step.metrics:Meter": "engine.call.metrics:Meter",
    "step.metrics:Meter": "engine.call.metrics:Meter",
    "step.traffic:Traffic": "engine.call.metrics:Traffic",
    "step.usage:Usage": "engine.call.usage:Usage",
}
"""A name in stored pickles -> today's class or function, both within the package.

A move needs a row only if a stored pickle names the old module; the fixtures then fail.
"""


def register_moved_names() -> None:
    """Let `pickle` find today's classes and functions under their stored names, and import each on first use."""
    for path in {stored.partition(":")[0] for stored in _MOVED}:
        module = sys.modules.setdefault(f"ptcollect.{path}", types.ModuleType(f"ptcollect.{path}"))
        vars(module)["__getattr__"] = partial(_find_moved_name, path)


def _find_moved_name(path: str, name: str) -> Any:
    current = _MOVED.get(f"{path}:{name}")
    if current is None:
        raise AttributeError(f"module 'ptcollect.{path}' has no attribute {name!r}")
    return pkgutil.resolve_name(f"ptcollect.{current}")


class _Unused:
    """Stands in for a cached value in an old pickle, which is dropped when its owner is restored."""

    def __init__(self, *_: object) -> None:
        pass


def _ignore(*_: object) -> None:
    """Stand in for a forward hook or a check that an old pickle of a model holds."""


class InactiveAcceleratorHooks:
    """Stands in for the hooks in an Accelerator that 0.11 or earlier has pickled, which holds no handle."""

    _save = _note_checkpoint = staticmethod(_ignore)


def migrate_hook(attributes: dict[str, Any]) -> dict[str, Any]:
    """Convert the `attributes` of a hook that was pickled in format 6 or earlier to format 7."""
    names = attributes["_names"]
    # Until 0.8, the options included the meter and other facts that now belong to the `Caller`.
    options = {name: value for name, value in attributes["_options"].items() if name in RunOptions.__annotations__}
    paths, sparse, doubts = attributes.get("_expected") or ((names or {}).values(), (), ())
    return {
        "format": 7,
        "pipeline": attributes["pipeline"],
        "params": None if names is None else {name: param for param, name in names.items()},
        "options": options,
        "unsaved": attributes.get("_unsaved", []),
        "has_group": attributes.get("_has_group", options["group"] is not None),
        "certain": attributes["_certain"],
        "span_keepers": list(attributes.get("_span_keepers", ())),
        "state": attributes.get("_state", attributes.get("state")),
        "steps": attributes.get("steps", 0),
        "meter": _migrate_meter(attributes.get("_meter")),
        "drift": _migrate_drift(attributes.get("drift")),
        "expected": {"paths": sorted(paths), "sparse": sorted(sparse), "doubts": sorted(doubts)},
    }


def _migrate_meter(meter: Any) -> dict[str, Any]:
    if meter is None:
        return {"traffic": {}}
    counters: dict[str, Any] = vars(meter) | {"traffic": dataclasses.asdict(meter.traffic)}
    if meter.traffic.bytes:  # these totals were not saved, and would cover fewer steps than the others
        counters |= dict.fromkeys(("seconds_exposed", "bytes_between_nodes", "dense_bytes"), math.nan)
    return counters


def _migrate_drift(drift: Any) -> dict[str, Any]:
    return {name.lstrip("_"): value for name, value in vars(drift).items()} if drift else {}
