"""The mean of an integer tensor, which is a float as in JAX.

Such a leaf, a *counter*, is averaged in float64. As any integer, it is sent exactly, enters no state and no norm, and
passes by the transforms that approximate gradients. A leaf that passes through a custom map or
transform is no counter: that code was written for its dtype, so its mean is rounded.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.reducers.all_gather import all_gather_avg
from ptcollect.reducers.capped_avg import capped_avg
from ptcollect.reducers.factory import Reducer
from ptcollect.reducers.halves import GatherRows
from ptcollect.reducers.senders_avg import senders_avg
from ptcollect.stages.chain import Chain
from ptcollect.stages.comm.context import Context
from ptcollect.stages.global_norm import ClipByGlobalNorm
from ptcollect.stages.numbers import follow_leaf
from ptcollect.stages.partition import Partition
from ptcollect.stages.piecewise import Piecewise
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.transform import Setting

INTEGERS = frozenset([torch.int8, torch.int16, torch.int32, torch.int64, torch.uint8, torch.uint16, torch.uint32])


def find_counters(pipeline: Pipeline, leaves: Mapping[str, Tensor]) -> dict[str, torch.dtype]:
    """Return the integer leaves that `pipeline` averages, each with the dtype of its mean."""
    if pipeline._keeps_integers:
        return {}
    integers = {path: leaf for path, leaf in leaves.items() if leaf.dtype in INTEGERS}
    return {path: _choose_dtype(leaf) for path, leaf in integers.items() if _is_averaged(pipeline, path)}


def _is_averaged(pipeline: Pipeline, path: str) -> bool:
    parts = list(follow_leaf(pipeline, path))
    has_custom_stage = any((part.wrapper or part).runs_user_code for part in parts if not part.sends)
    return not has_custom_stage and any(_takes_mean(part) for part in parts if part.sends)


def _takes_mean(reducer: Pipeline) -> bool:
    if reducer.selects or reducer.result == "sum" or isinstance(reducer, GatherRows):
        return False
    return reducer.result != "other" or not reducer.runs_user_code


def _choose_dtype(leaf: Tensor) -> torch.dtype:
    return torch.float64 if leaf.dtype == torch.int64 and not leaf.is_mps else torch.float32


def average_counters(pipeline: Pipeline, counters: frozenset[str], step: int) -> Pipeline:
    """Return `pipeline`, with the same state, in a form that returns the leaves `counters` as exact floats."""
    return Chain((_Widen(counters), _route_counters(pipeline, counters, step, has_codec=False)))


def _route_counters(pipeline: Pipeline, counters: frozenset[str], step: int, *, has_codec: bool) -> Pipeline:
    """Return `pipeline` with a route for the floating-point leaves `counters` that keeps them exact."""
    stage = pipeline.wrapper or pipeline
    if stage is pipeline and stage.sends and not (has_codec or _gives_integers_a_plain_mean(pipeline)):
        return pipeline
    if stage.sends or _passes_integers(pipeline):
        exact = _keep_means(pipeline, step)
        exact = _Uncompressed()(exact) if exact.communicates else exact
        return _CountersApart((("counters", exact), ("*", pipeline)), counters)
    has_codec = has_codec or bool(stage.loses)
    routed = [_route_counters(child, counters, step, has_codec=has_codec) for child in pipeline.children()]
    return pipeline.with_children(routed) if routed else pipeline


def _passes_integers(pipeline: Pipeline) -> bool:
    """Return whether the outermost stage of `pipeline` is for floating-point leaves alone."""
    if pipeline.wrapper is None:
        return isinstance(pipeline, ClipByGlobalNorm)
    return not isinstance(pipeline.wrapper, Setting)


def _gives_integers_a_plain_mean(pipeline: Pipeline) -> bool:
    return isinstance(pipeline, Reducer) and pipeline.factory in (capped_avg, senders_avg)


def _keep_means(pipeline: Pipeline, step: int) -> Pipeline:
    """Return the reducers and the built-in maps that `pipeline` runs in `step`."""
    if isinstance(pipeline, Piecewise):
        return _keep_means(pipeline.get_piece(step), step)
    if _gives_integers_a_plain_mean(pipeline):
        return all_gather_avg(axis=pipeline.axis)
    children = [_keep_means(child, step) for child in pipeline.children()]
    if pipeline.wrapper is not None and not pipeline.wrapper.sends:
        return children[0]
    if children:
        return pipeline.with_children(children)
    return pipeline if pipeline.sends or pipeline.elementwise else Chain(())


@dataclass(frozen=True, repr=False)
class _Widen(Pipeline):
    """Converts the leaves `counters` to the dtype in which they are averaged. MPS has no float64."""

    leafwise = True

    counters: frozenset[str]

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        wide = {path: tree[path].to(torch.float32 if tree[path].is_mps else torch.float64) for path in self.counters}
        return tree | wide, state


@dataclass(frozen=True, repr=False)
class _Uncompressed(Setting):
    def inside(self, context: Context) -> Context:
        return context.replace(codec=None)


@dataclass(frozen=True, repr=False)
class _CountersApart(Partition):
    """Routes the leaves `counters` to its first pipeline, and all others to its second."""

    counters: frozenset[str]

    def with_children(self, children: Sequence[Pipeline]) -> Pipeline:
        return replace(self, cases=(("counters", children[0]), ("*", children[1])))

    def split_paths(self, paths: Iterable[str], *, allows_unmatched: bool = False) -> list[list[str]]:
        parts: list[list[str]] = [[], []]
        for path in paths:
            parts[path not in self.counters].append(path)
        return parts
