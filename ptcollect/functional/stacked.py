"""Reducers on virtual ranks, where the first dim of a tensor is the rank: their results, without their messages."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor

from ptcollect.comm.comm import Comm
from ptcollect.comm.context import Context
from ptcollect.errors import TreeMismatchError
from ptcollect.functional.transposes import MIXING, SYMMETRIC, spread_from_root, sum_at_root, transposed
from ptcollect.leaves.dtypes import accumulation_dtype
from ptcollect.leaves.finite import all_finite
from ptcollect.reducers.all_gather import all_gather_avg
from ptcollect.reducers.averaging import finish_mean, partial_scale
from ptcollect.reducers.broadcast import broadcast
from ptcollect.reducers.gather import gather_avg
from ptcollect.reducers.reducer import Reducer, reducer
from ptcollect.reducers.ring import ring_reduce
from ptcollect.reducers.senders_avg import senders_avg
from ptcollect.reducers.trimmed_mean import median_avg, trimmed_mean
from ptcollect.stages.pipeline import Pipeline
from ptcollect.topologies.topology import Topology
from ptcollect.transforms.compress import Compress
from ptcollect.transforms.shard import Shard

Kernel: TypeAlias = "Callable[[Tensor, Mapping[str, Any]], Tensor]"
"""From ``[ranks, elements]`` and the reducer's options to a new tensor of that shape, or to one row for all ranks."""


def _mean(rows: Tensor) -> Tensor:
    if not rows.is_floating_point():
        return finish_mean(rows.sum(0), len(rows))
    mean = rows.mean(0)
    return mean if all_finite(mean) else (rows / len(rows)).sum(0)  # the sum may overflow where the mean does not


def _trim(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    count = options.get("f", (len(rows) - 1) // 2)
    ordered = rows.nan_to_num(torch.inf, torch.inf, -torch.inf).sort(0).values
    return _mean(ordered[count : len(rows) - count])


def _average_senders(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    return (rows / rows.count_nonzero(0).clamp_(min=1)).sum(0) if rows.is_floating_point() else _mean(rows)


def _spread(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    share = rows[options["root"]] / len(rows)
    return (rows + share).select_scatter(share, 0, options["root"])


def _mix(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    if not rows.is_floating_point():
        return _mix(rows.double(), options).round_()
    senders, offsets, weights = (each.to(rows.device) for each in _find_edges(options, len(rows)))
    # A sparse product in one pass. A dense one costs n times as much, and 0 times NaN would reach every rank.
    return torch.nn.functional.embedding_bag(
        senders, rows.contiguous(), offsets, mode="sum", per_sample_weights=weights.to(rows.dtype)
    )


def find_isolated_ranks(options: Mapping[str, Any], ranks: int) -> Tensor:
    """Return the ranks that neither send nor receive in this step of gossip."""
    senders, offsets, _ = _find_edges(options, ranks)
    edges = senders.bincount() + offsets.diff(append=offsets.new_full((1,), len(senders)))
    return (edges == 2).nonzero().flatten()  # every rank has an edge to itself, which is counted at both ends


def _find_edges(options: Mapping[str, Any], ranks: int) -> tuple[Tensor, Tensor, Tensor]:
    topology = options["topology"]
    step = options["step"] % period if (period := topology.period(ranks)) else options["step"]
    try:
        return _list_edges(topology, ranks, step, options.get("step_size", 1.0))
    except TypeError:  # a custom topology with an unhashable option
        return _list_edges.__wrapped__(topology, ranks, step, options.get("step_size", 1.0))


@functools.lru_cache(maxsize=64)
def _list_edges(topology: Topology, ranks: int, step: int, step_size: float) -> tuple[Tensor, Tensor, Tensor]:
    """Return the mixing matrix in compressed sparse rows: senders, the offset of each row, and weights."""
    original = topology.topology if isinstance(topology, transposed) else topology
    rows = [{rank: 1 - step_size} for rank in range(ranks)]
    for rank in range(ranks):
        for peer, weight in original.neighbours(ranks, step, rank).weights.items():
            target, source = (rank, peer) if original is topology else (peer, rank)
            rows[target][source] = rows[target].get(source, 0.0) + step_size * weight
    return (
        torch.tensor([peer for row in rows for peer in row], device="cpu"),
        torch.tensor([0, *itertools.accumulate(map(len, rows[:-1]))], device="cpu"),
        torch.tensor([weight for row in rows for weight in row.values()], dtype=torch.float64, device="cpu"),
    )


KERNELS: dict[Any, Kernel] = {
    **dict.fromkeys(SYMMETRIC, lambda rows, options: rows.sum(0) if options.get("op") == "sum" else _mean(rows)),
    **dict.fromkeys(MIXING, _mix),
    broadcast: lambda rows, options: rows[options["root"]].clone(),
    sum_at_root: lambda rows, options: torch.zeros_like(rows).select_scatter(rows.sum(0), 0, options["root"]),
    gather_avg: lambda rows, options: rows.select_scatter(_mean(rows), 0, options["root"]),
    spread_from_root: _spread,
    trimmed_mean: _trim,
    median_avg: _trim,
    senders_avg: _average_senders,
}


def is_elementwise(pipeline: Pipeline) -> bool:
    """Return whether, without a codec, each element of the result depends on that element of the inputs alone."""
    return all(
        isinstance(stage, Shard) or (isinstance(stage, Reducer) and stage.factory in KERNELS)
        for stage in pipeline.all_stages()
    )


def reduce_stacked(pipeline: Pipeline, path: str, leaf: Tensor, comm: Context) -> Tensor:
    """Return what an elementwise pipeline makes of a leaf of all ranks, up to rounding."""
    real = torch.view_as_real(leaf.resolve_conj()) if leaf.is_complex() else leaf
    values = real if pipeline.copies else real.to(accumulation_dtype(leaf.dtype, path))
    values = values.resolve_neg().reshape(*(axis.size for axis in comm.axes.values()), real[0].numel())
    sums = any(each.result == "sum" for each in pipeline.reducers())
    for stage in pipeline.all_stages():
        step: Any = ring_reduce("sum" if sums else "mean", axis=stage.axis) if isinstance(stage, Shard) else stage
        values = _reduce_along_axis(step, values, comm)
    result = values.to(real.dtype).contiguous().view(real.shape)
    return torch.view_as_complex(result) if leaf.is_complex() else result


def _reduce_along_axis(stage: Reducer, values: Tensor, comm: Context) -> Tensor:
    options, dim = dict(stage.options), list(comm.axes).index(comm.axis(stage.axis, stage.name))
    if stage.factory.check is not None:
        stage.factory.check(options, values.shape[dim])
    if values.shape[dim] == 1 or not values.numel():
        return values.clone()
    moved = values.movedim(dim, 0)
    result = KERNELS[stage.factory](moved.flatten(1), options | {"step": comm.step})
    return result.view(-1, *moved.shape[1:]).expand_as(moved).movedim(0, dim)


def compare_stacked(stage: Pipeline, leaves: Mapping[str, Tensor], comm: Context) -> None:
    """Raise a TreeMismatchError if ranks differ in a leaf that `stage`, a `SameEverywhere`, compares."""
    sizes = [axis.size for axis in comm.axes.values()]
    for axis, paths in stage.sent(frozenset(leaves), comm).items():
        for path in sorted(paths & leaves.keys()):
            rows = torch.unflatten(leaves[path], 0, sizes).movedim(list(comm.axes).index(axis), 0)
            if not torch.allclose(rows, rows[0], rtol=0, atol=0, equal_nan=True):
                raise TreeMismatchError(f"the replicas differ in {path!r}; give init the same parameters on all ranks")


@reducer
async def average_once(x: Tensor, comm: Comm) -> Tensor:
    """`all_gather_avg` for the simulator, with n decodings in place of n squared."""
    decoded = comm.decode(comm.encode(x))
    scaled = decoded * partial_scale(x.dtype, comm.size) if x.is_floating_point() else decoded
    return finish_mean(await comm.all_reduce(scaled), comm.size)


def simplify(pipeline: Pipeline, *, compressed: bool) -> Pipeline:
    """Return `pipeline` with `average_once` wherever that gives the same; hops that encode again must be made."""
    if isinstance(pipeline, Reducer):
        is_exact_mean = pipeline.factory in SYMMETRIC and pipeline.result == "mean" and not compressed
        return average_once(axis=pipeline.axis) if is_exact_mean or pipeline.factory is all_gather_avg else pipeline
    stage = getattr(pipeline, "transform", pipeline)
    if not stage.is_builtin:  # it may choose a codec
        return pipeline
    compressed = compressed or isinstance(stage, Compress)
    children = tuple(simplify(child, compressed=compressed) for child in pipeline.children())
    return pipeline if children == pipeline.children() else pipeline.with_children(children)
