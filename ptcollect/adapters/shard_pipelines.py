"""Rewriting a pipeline that averages whole gradients as one that gives each rank its shard of the mean."""

from __future__ import annotations

import math
import os
from collections import Counter
from typing import NoReturn

from ptcollect.adapters.conflicts import ranks_of
from ptcollect.errors import PipelineError
from ptcollect.reducers.between_shards import ReduceScatter, WithinNodes
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.transform import Wrapped
from ptcollect.torch_internals.models import FSDPUnit, root_mesh

_MEANS = {"all_to_all_avg", "all_gather_avg", "ring_reduce", "all_reduce", "auto_reduce"}
_BY_PARAMETER = {"error_feedback", "partition", "piecewise"}
_SUPPORTED = {"bucketize", "compress", "shard", "scale", "clip_by_value", *_BY_PARAMETER, *_MEANS}


def check_for_shards(pipeline: Pipeline) -> None:
    """Raise a PipelineError that names the stage of `pipeline` which cannot run between shards."""
    for stage in pipeline.all_stages():
        if stage.name == "clip_by_global_norm":
            _refuse(stage, "it needs all gradients at once (torch's clip_grad_norm_ handles shards)")
        if stage.name not in _SUPPORTED or getattr(stage, "result", "mean") != "mean":
            _refuse(stage, "each rank gets only its shard of the mean, one module at a time")
        if stage.name == "shard" and needs_parameters(pipeline):
            _refuse(stage, "two levels do not combine with error_feedback, partition or piecewise")
    if sum(stage.name == "shard" for stage in pipeline.all_stages()) > 1:
        _refuse(pipeline, "there are at most two levels")
    repeats = any(sum(step.communicates for step in part.sequence()) > 1 for part in pipeline.walk())
    if repeats or not pipeline.consensus:
        _refuse(pipeline, "every gradient needs exactly one reducer")


def _refuse(stage: object, reason: str) -> NoReturn:
    raise PipelineError(
        f'sync_fsdp: {stage!r} cannot run between shards: {reason}; use chain(compress("int8"), all_to_all_avg()), or '
        'run it between replicas with group=mesh["replicate"]'
    )


def needs_parameters(pipeline: Pipeline) -> bool:
    """Whether `pipeline` needs a leaf per parameter; otherwise it runs on FSDP's flat tensor, without a copy."""
    return any(stage.name in _BY_PARAMETER for stage in pipeline.all_stages())


def rewrite_for_shards(pipeline: Pipeline, unit: FSDPUnit, stride: int = 1) -> Pipeline:
    """Return `pipeline` with a reduce-scatter in place of each reducer; its state keeps its layout."""
    if isinstance(pipeline, Wrapped):
        if pipeline.transform.name == "shard":
            node_size = _find_node_size(unit, pipeline.transform.axis)
            return WithinNodes(rewrite_for_shards(pipeline.inner, unit, node_size), node_size)
    elif pipeline.name in _MEANS:
        return ReduceScatter(stride)
    children = [rewrite_for_shards(child, unit, stride) for child in pipeline.children()]
    return pipeline.with_children(children) if children else pipeline


def _find_node_size(unit: FSDPUnit, axis: str | None) -> int:
    """Count the consecutive shards on a node, from the mesh dim `axis` or else from the launcher."""
    mesh, ranks = root_mesh(unit.mesh), ranks_of(unit.shard_group)
    if axis in (mesh.mesh_dim_names or ()):
        return math.gcd(len(ranks_of(mesh.get_group(axis)) & ranks), len(ranks))
    per_node = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    return math.gcd(*Counter(rank // per_node for rank in ranks).values())
