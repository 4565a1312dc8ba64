"""Weighted means, for ranks that have different numbers of samples."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter

import torch
from torch import Tensor

from ptcollect.codecs.cast import SATURATED
from ptcollect.engine.call.loss_scale import Rescale, Unscale
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.dtypes import select_floating
from ptcollect.foundation.leaves.tree import Donated, Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.foundation.torch_internals import scale_each
from ptcollect.foundation.value import number
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.chain import Chain
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import gather_numbers, make_control_comm
from ptcollect.stages.hints import EngineHints
from ptcollect.stages.maps import scale_leaf
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent, group_paths_by_axes
from ptcollect.stages.transform import Setting
from ptcollect.transforms.linear import Linear
from ptcollect.transforms.parameters.buffers import WithBuffers
from ptcollect.transforms.shard import Shard

ALL_ZERO = "weight: the weights of all ranks are zero, so there is no mean; skip the call when no rank has samples"
_Dims = tuple[AxisName, ...]
_get_dtype = attrgetter("dtype")


class RoundWeight(float):
    """A rank's sample weight for the local steps between two synchronizations under `attach`.

    If every rank's weight is zero, the ranks are weighted equally.
    """


@dataclass(frozen=True, repr=False)
class Weighted(Pipeline):
    """Runs `inner` on this rank's tree scaled by ``n * w / sum(w)``, taken over the n ranks that share each leaf."""

    engine_hints = EngineHints(takes_scaled=True)

    inner: Pipeline
    weight: float
    along: Sent

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        pipeline, empty_dims = await self._exchange_shares(tree, context)
        if empty_dims:
            raise ValueError(ALL_ZERO)
        return await pipeline.apply(tree, state, context)

    async def exchange_weights(self, paths: Iterable[str], context: Context) -> Pipeline | None:
        """Exchange the ranks' weights, and return an equivalent pipeline with fixed scale factors for `paths`.

        That pipeline can run bucket by bucket. Returns None if no rank of the call has samples.
        """
        pipeline, empty_dims = await self._exchange_shares(paths, context)
        return None if any(context.along(dims).size == context.size for dims in empty_dims) else pipeline

    async def _exchange_shares(self, paths: Iterable[str], context: Context) -> tuple[_WithShares, list[_Dims]]:
        """Exchange the weights; return a pipeline that applies them, and the dims whose weights are all zero."""
        shares: dict[str, tuple[float, float]] = {}
        empty_dims, bounds = [], []
        for dims, shared in group_paths_by_axes(self.along, paths, context.axes).items():
            if (share := await self._exchange_weights(dims, context)) is None:
                empty_dims.append(dims)
            shares |= dict.fromkeys(shared, share or (0.0, 1.0))
            if dims:
                bounds += [shares[shared[0]][1]]
        # Ranks that share a leaf may have different bounds for the leaves that they average along other dims.
        headroom = bounds[0] if len(bounds) == 1 else _power_of_two(context.size)
        return _WithShares(self.inner, shares, headroom), empty_dims

    async def _exchange_weights(self, dims: _Dims, context: Context) -> tuple[float, float] | None:
        """Gather the weights along `dims`; return this rank's scale factor and a power-of-two bound on all factors.

        Returns None if the mean is undefined because all weights are zero.
        """
        if not dims:  # a rank-local leaf
            return 1.0, 1.0
        weights = [self.weight]
        for axis in dims:
            rows = await gather_numbers(weights, make_control_comm(context, axis, "weights"))
            weights = [weight for row in rows for weight in row]
        total = math.fsum(weights)
        if total == 0:
            return (1.0, 1.0) if isinstance(self.weight, RoundWeight) else None
        return len(weights) * self.weight / total, _power_of_two(len(weights) * max(weights) / total)


@dataclass(frozen=True, repr=False)
class _WithShares(Pipeline):
    """Runs `inner` on leaves scaled by fixed factors. It replaces `Weighted` once the weights have been exchanged."""

    engine_hints = EngineHints(takes_scaled=True)

    inner: Pipeline
    shares: Mapping[str, tuple[float, float]] = field(compare=False)
    """Path -> this rank's scale factor, and a power-of-two upper bound on all ranks' factors."""
    headroom: float
    """Such a bound for all leaves, which is the same on all ranks."""

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        if not (self.inner.commutes_with_scale or self.inner.stateful):
            # The stages need the true values, so those are divided only while they are sent.
            context = context.replace(wire=context.wire.replace(headroom=self.headroom))
            if set(map(_get_dtype, tree.values())) & set(SATURATED):
                return await self._apply_widened(tree, state, context)
        # Divide by a power of two that makes every rank's factor at most 1, and undo that after the mean: 40000 in
        # float16 times 1.8 would overflow. State needs the same scale at every step.
        shifted = select_floating(tree) if self.inner.commutes_with_scale and not self.inner.stateful else ()
        shifts = {path: self.shares[path][1] for path in shifted}
        factors = {path: self.shares[path][0] / shifts.get(path, 1.0) for path in tree}
        out, new_state = await self.inner.apply(Donated(_scale_leaves(tree, factors)), state, context)
        return _scale_leaves(out, {path: shift for path, shift in shifts.items() if shift != 1}), new_state

    async def _apply_widened(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        """Run `inner` on the weighted values in float32, and send them in the dtypes of `tree`."""
        dtypes = {path: leaf.dtype for path, leaf in tree.items()}
        widen, narrow = Unscale(1.0, is_traced=False), Rescale(1.0, is_traced=False, dtypes=dtypes, in_place=False)
        inner = _wrap_custom_code(self.inner, narrow, widen, _WireDtypes(context.wire.dtypes))
        context = context.replace(wire=context.wire.like(tree))
        wide, _ = await widen.apply(tree, state, context)
        weighted = Donated(_scale_leaves(wide, {path: self.shares[path][0] for path in tree}))
        return await Chain((inner, narrow)).apply(weighted, state, context)


@dataclass(frozen=True, repr=False)
class _WireDtypes(Setting):
    """Restores `Wire.dtypes`, so that a custom transform's leaves are sent in the dtypes that it has chosen."""

    dtypes: Mapping[str, torch.dtype] = field(compare=False)

    def inside(self, context: Context) -> Context:
        return context.replace(wire=context.wire.replace(dtypes=self.dtypes))


def _wrap_custom_code(pipeline: Pipeline, before: Pipeline, after: Pipeline, restore: Setting) -> Pipeline:
    """Return `pipeline` with maps around each custom stage that gets the leaves in their own dtypes."""
    stage = pipeline.wrapper or pipeline
    if isinstance(stage, (Reducer, Linear, Shard)):  # their functions and inner stages get float32
        return pipeline
    if stage.runs_user_code:
        return Chain((before, restore(pipeline) if pipeline.communicates else pipeline, after))
    children = [_wrap_custom_code(child, before, after, restore) for child in pipeline.children()]
    return pipeline.with_children(children) if children else pipeline


@dataclass(frozen=True, repr=False)
class _WithWeightedBuffers(WithBuffers):
    """Applies the sample `weight` to the buffers too. `inner` applies it to the parameters."""

    weight: float

    async def _average_buffers(self, buffers: Leaves, context: Context) -> Leaves:
        along = self.inner.sent(frozenset(buffers), context)
        weighted, _ = await Weighted(self.inner, self.weight, along)._exchange_shares(buffers, context)
        # The bound on the shares is 1 for equal weights.
        shares = {
            path: share for path, (share, bound) in weighted.shares.items() if bound > 1 and path not in self.copied
        }
        # In float64, a buffer that is equal on all ranks, such as a mask, keeps its bits.
        wide = {path: _convert_to_float64(buffers[path]) for path in shares}
        means = await super()._average_buffers(buffers | _scale_leaves(wide, shares), context)
        return {path: means[path].to(buffer) for path, buffer in buffers.items()}


def _convert_to_float64(tensor: Tensor) -> Tensor:
    return (tensor.cpu() if tensor.is_mps else tensor).double()


def _scale_leaves(tree: Leaves, factors: Mapping[str, float]) -> Leaves:
    """Return `tree` with some leaves times their `factors`. Donated float32 leaves are scaled in place, together."""
    out, in_place = dict(tree), defaultdict[float, list[Tensor]](list)
    for path, factor in factors.items():
        leaf = tree[path]
        if not factor:
            out[path] = torch.zeros_like(leaf)  # also where it is NaN, as the mean over no samples is
        elif isinstance(tree, Donated) and leaf.dtype == torch.float32 and leaf.is_contiguous() and not leaf.is_neg():
            in_place[factor].append(leaf)
        else:
            out[path] = scale_leaf(leaf, factor, path)
    for factor, leaves in in_place.items():
        if factor != 1:
            scale_each(leaves, factor)
    return out


def apply_sample_weight(pipeline: Pipeline, weight: float, along: Sent) -> Pipeline:
    """Return `pipeline` with the sample `weight` applied at its first communicating stage.

    Earlier maps see unweighted leaves. `along` lists the leaves that are sent along each axis. If that stage works on
    parameters, the weight applies to the parameter deltas, so it is inserted inside the stage.
    """
    stages = pipeline.sequence()
    at = next((i for i, stage in enumerate(stages) if stage.communicates), len(stages))
    return Chain(
        (*stages[:at], *[_weight_stage(stage, weight, along) for stage in stages[at : at + 1]], *stages[at + 1 :])
    )


def _weight_stage(stage: Pipeline, weight: float, along: Sent) -> Pipeline:
    if stage.works_on != "parameters" or not stage.children():
        return Weighted(stage, weight, along)
    moves = stage.wrapper is not None and stage.wrapper.works_on == "parameters"
    inside = [
        Weighted(each, weight, along) if moves else apply_sample_weight(each, weight, along)
        for each in stage.children()
    ]
    if isinstance(stage, WithBuffers):
        return _WithWeightedBuffers(inside[0], stage.buffers, stage.copied, weight)
    return stage.with_children(inside)


def check_weight(weight: float) -> None:
    """Raise unless `weight` is a finite, non-negative number."""
    number("weight", weight, lambda given: given >= 0, "a number of samples, finite and not negative")


def check_weighted(pipeline: Pipeline, weight: float | None) -> None:
    """Raise a ValueError if `weight` is invalid, or if `pipeline` is delayed or does not give every rank the mean."""
    if weight is None:
        return
    check_weight(weight)
    if pipeline.prefetches:
        raise ValueError(
            f"weight={weight}: {pipeline.as_typed} applies results from earlier steps, to which this step's weight "
            "does not apply; remove either weight= or the delay"
        )
    first = next((stage for stage in pipeline.sequence() if stage.communicates), pipeline)
    for stage in first.walk():
        is_reducer = stage.sends or stage.gossips  # push_sum sends through an internal reducer
        gives_mean = stage.result == "mean" and (stage.consensus or stage.is_half)
        if is_reducer and not gives_mean:
            fix = 'use a reducer that does, such as ring_reduce(op="mean"), or leave the weight out'
            if stage.result not in ("mean", "sum", "unweighted", "other"):
                fix = (
                    f"its option op={stage.result!r} is read as the kind of reduction. If it returns the mean, give "
                    f"that option another name; otherwise {fix}"
                )
            raise ValueError(
                f"weight={weight}: {stage!r} does not give every rank the mean, which weighted averaging requires; "
                f"{fix}"
            )


def _power_of_two(number: float) -> float:
    """Return the smallest power of two that is at least `number`."""
    mantissa, exponent = math.frexp(number)
    return math.ldexp(1.0, exponent - 1 if mantissa == 0.5 else exponent)
