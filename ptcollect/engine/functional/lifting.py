"""Rewrites a pipeline so that autograd and `torch.func` can trace it.

Most stages are already traceable torch code. Communicating stages are wrapped in an autograd function (`Opaque`). The
few stages that read tensor values or work on raw memory are replaced with traceable equivalents.
"""

from __future__ import annotations

import dataclasses
import operator
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypeAlias, cast

import torch
from torch import Tensor

from ptcollect.engine.call.weights import Weighted
from ptcollect.engine.functional.context import TracedContext
from ptcollect.engine.functional.ranks import SharedDraws, copy_to_ranks
from ptcollect.errors import PipelineError
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.dtypes import has_fractions, has_little_range, select_floating, wide_dtype
from ptcollect.foundation.leaves.traced import inspect_values, map_tensors, may_have_derivative, split_tensors
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.foundation.torch_internals.func import suspend_transforms
from ptcollect.reducers.broadcast import broadcast
from ptcollect.reducers.push_sum import PushSum
from ptcollect.reducers.replicas import SameEverywhere
from ptcollect.stages.comm.context import Context
from ptcollect.stages.custom.inner_calls import init_added_leaves
from ptcollect.stages.global_norm import ClipByGlobalNorm
from ptcollect.stages.maps import scale_leaf
from ptcollect.stages.piecewise import Piecewise
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage import Stage
from ptcollect.stages.stage_internals import group_paths_by_axes
from ptcollect.stages.transform import Wrapped
from ptcollect.transforms.error_feedback import ErrorFeedback
from ptcollect.transforms.tiles import Tiles, _cosines


def lift(pipeline: Pipeline) -> Pipeline:
    """Return a traceable equivalent of `pipeline`, which runs in a `TracedContext` and has the same state."""
    stage = pipeline.transform if isinstance(pipeline, Wrapped) else pipeline
    if isinstance(stage, Opaque):
        return pipeline
    if isinstance(stage, ClipByGlobalNorm):
        return _TracedClip(stage.max_norm, stage.axis, stage.parts)
    if isinstance(stage, PushSum):
        return _TracedPushSum(stage.topology, stage.axis)
    if isinstance(stage, ErrorFeedback):
        return _TracedFeedback(_lower(pipeline))
    moves_packed_residuals = isinstance(stage, Piecewise) and any(
        each.engine_hints.packs_state for each in stage.keepers
    )
    if stage.sends or not stage.traceable or moves_packed_residuals:
        return Opaque(_lower(pipeline))
    children = [lift(child) for child in pipeline.children()]
    if isinstance(stage, Weighted):
        return _TracedWeighted(children[0], stage.weight, stage.along)
    if isinstance(stage, Tiles):
        return _TracedTiles(**dataclasses.asdict(stage))(children[0])
    lifted = pipeline.with_children(children) if children else pipeline
    return _TracedUserCode(lifted) if stage.runs_user_code else lifted


def _lower(pipeline: Pipeline) -> Pipeline:
    """Convert the traceable stages that `lift` put into `pipeline` back to ordinary stages.

    This is needed because a custom transform may build a new pipeline around an `inner` that is already traceable.
    """
    if isinstance(pipeline, Opaque):
        return _lower(pipeline.inner)
    if isinstance(pipeline, _TracedClip):
        return ClipByGlobalNorm(pipeline.max_norm, pipeline.axis, pipeline.parts)
    if isinstance(pipeline, _TracedPushSum):
        return PushSum(pipeline.topology, pipeline.axis)
    children = [_lower(child) for child in pipeline.children()]
    if isinstance(pipeline.wrapper, _TracedTiles):
        return Tiles(**dataclasses.asdict(pipeline.wrapper))(children[0])
    return pipeline if all(map(operator.is_, children, pipeline.children())) else pipeline.with_children(children)


@dataclass(frozen=True, repr=False)
class Opaque(Pipeline):
    """Runs the pipeline `inner` as a single autograd function, without tracing into it."""

    inner: Pipeline

    def __repr__(self) -> str:
        return repr(self.inner)

    def all_stages(self, until: type[Stage] | None = None) -> Iterator[Stage]:
        return self.inner.all_stages(until)

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        context = cast("TracedContext", context)
        if isinstance(self.inner, SameEverywhere):  # a check, whose result is its input
            context.communicate(self.inner, map_tensors(torch.detach, tree), state)
            return tree, state
        results, state = context.communicate(self.inner, tree, state)
        if context.nonfinite is not None:
            context.nonfinite.look_at_leaves(results)
        return results, state


class _TracedUserCode(Opaque):
    """Wraps a user-defined stage, and traces it as ordinary torch code if possible.

    Under `vmap`, a stage that reads tensor values or needs its rank as an int falls back to running once per rank.
    """

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        rank = cast("TracedContext", context).virtual_rank
        if rank is None:
            return await self.inner.apply(tree, state, context)
        # Stages are pure, so a failed attempt has changed nothing, and an error of the stage's own is raised again.
        with suppress(Exception), SharedDraws(refuses_others=True):
            return await self.inner.apply({path: copy_to_ranks(x, rank) for path, x in tree.items()}, state, context)
        return await Opaque(_lower(self.inner)).apply(tree, state, context)


class _TracedFeedback(Opaque):
    """Error feedback with a straight-through derivative, which treats the codecs as lossless."""

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        inputs = dict(tree), init_added_leaves(self.inner, tree, state, context) if context._enclosing else state
        constant_tree, constant_state = map_tensors(torch.detach, inputs)
        values = await super().apply(constant_tree, constant_state, context)
        # The values have a derivative if an inner stage reads a tensor that has one.
        if not any(map(may_have_derivative, split_tensors((inputs, values))[0])):
            return values
        values = map_tensors(torch.detach, values)
        return await attach_feedback_derivative(cast("Wrapped", self.inner), inputs, values, context)


class _TracedPushSum(PushSum):
    name = PushSum.name

    async def _numerators(self, given: Leaves, context: Context) -> Any:
        return (await context.apply(self.push, given, ()))[0]

    async def _weight(self, weight: Tensor, context: Context) -> Any:
        return cast("TracedContext", context).reduce_exactly(self.push, weight)


class _TracedTiles(Tiles):
    name = Tiles.name

    def _change_basis(self, cut: Tensor, *, back: bool) -> Tensor:
        for _ in range(2) if self.basis else ():
            size, device = cut.shape[-1], cut.device
            with suspend_transforms():  # the matrix is cached
                matrix = _cosines(size, torch.float64, device)
            cut = (cut.double() @ (matrix if back else matrix.t())).to(cut.dtype).mT
        return cut


class _TracedClip(ClipByGlobalNorm):
    name = ClipByGlobalNorm.name

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        context, floating = cast("TracedContext", context), select_floating(tree)
        common = self._common(tree, context)
        device = next((leaf.device for leaf in floating.values()), torch.device("cpu"))
        # Squared norms by the axes along which their leaves are parts: bit i stands for the i-th axis.
        # They have one dim, because vmap cannot add scalars in an empty batch, which Poisson sampling gives.
        squares = [torch.zeros(1, dtype=torch.float64, device=device)] * 2 ** len(common)
        for path, leaf in floating.items():
            index = sum(1 << bit for bit, shared in enumerate(common.values()) if path not in shared)
            real = torch.view_as_real(leaf.resolve_conj()) if leaf.is_complex() else leaf
            squares[index] = squares[index] + real.double().square().sum().unsqueeze(0).to(device)
        total = torch.cat(squares)
        for axis in common:
            total = context.reduce_exactly(broadcast(axis=axis), total[::2]) + context.sum_over([axis], total[1::2])
        factor = self.max_norm / total.clamp(min=self.max_norm**2).sqrt()  # its derivative at 0 is finite
        scaled = {path: scale_leaf(x if x.ndim else x[None], factor.to(x.device), path) for path, x in floating.items()}
        return tree | {path: x if tree[path].ndim else x[0] for path, x in scaled.items()}, state


class _TracedWeighted(Weighted):
    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        inputs = dict(tree)
        for axes, paths in group_paths_by_axes(self.along, tree, context.axes).items():
            if axes:
                share = self._compute_share(axes, cast("TracedContext", context))
                inputs |= {path: self._weigh(tree[path], share, path) for path in paths}
        results, state = await self.inner.apply(inputs, state, context)
        return {path: leaf.to(tree[path].dtype) for path, leaf in results.items()}, state

    def _compute_share(self, axes: tuple[AxisName, ...], context: TracedContext) -> Tensor:
        weight = torch.as_tensor(self.weight, dtype=torch.float64)
        total = context.sum_over(axes, weight)
        if not inspect_values(torch.all, total):
            raise ValueError("weight: the weights of all ranks are zero, so there is no mean; skip the call")
        return context.along(axes).size * weight / total

    def _weigh(self, leaf: Tensor, share: Tensor, path: str) -> Tensor:
        share = share.to(leaf.device)
        if not has_fractions(leaf):
            if inspect_values(torch.any, share.frac()):
                raise PipelineError(
                    f"leaf {path!r} is {leaf.dtype} and cannot be weighted; convert it to a float dtype"
                )
            return leaf * share.to(leaf.dtype)
        wide = leaf.to(wide_dtype(leaf.dtype))
        weighted = scale_leaf(torch.where((share == 0) & ~wide.isfinite(), 0, wide), share, path)  # no samples give NaN
        return weighted if has_little_range(leaf.dtype) else weighted.to(leaf.dtype)  # float16 could overflow


# The straight-through derivative of error feedback, which treats codecs as the identity.
#
# Without loss, error feedback is linear in its tree and its state. So its derivative does not depend on values, and
# comes from a dry run of that linear map, in which nothing is sent.


Step: TypeAlias = "tuple[Leaves, StageStates]"


async def attach_feedback_derivative(pipeline: Wrapped, inputs: Step, values: Step, context: Context) -> Step:
    """Attach straight-through derivatives to `values`, the detached results of error feedback on `inputs`."""
    (tree, (own, *inner_states)), (results, (own_after, *inner_after)) = inputs, values
    feedback, dry = cast("ErrorFeedback", pipeline.transform), context.replace(is_dry=True, nonfinite=None)
    leaves = {path: leaf.to(wide_dtype(leaf.dtype)) for path, leaf in select_floating(tree).items()}
    if "estimate" in own:  # around gossip
        sent = {path: leaf - own["estimate"][path] for path, leaf in leaves.items()}
        mixed, _ = await dry.apply(pipeline.inner, sent, tuple(inner_states))
        pulls = {path: own["pull"][path] + mixed[path] - sent[path] for path in leaves}
        outputs = {path: leaves[path] + pulls[path] for path in leaves}
        entries = {"estimate": leaves, "pull": pulls}
    else:
        residuals = select_floating({path: own["residual"][path] for path in leaves})  # int8 packets are constants
        if feedback.keep and len(residuals) < len(leaves):
            raise PipelineError(f'{feedback!r} has no derivative: its momentum is stored as int8; use store="bf16"')
        sent = leaves | {path: leaves[path] + feedback.decay * e for path, e in residuals.items()}
        outputs, _ = await dry.apply(pipeline.inner, sent, tuple(inner_states))
        retained_residuals = residuals if feedback.keep or feedback.mix != 1 else {}
        entries = {
            "residual": {p: (1 - feedback.mix) * e + feedback.keep * sent[p] for p, e in retained_residuals.items()}
        }
    for name, surrogates in entries.items():
        absent = {path: entry for path, entry in own[name].items() if path not in tree}
        own_after = own_after | {name: _attach(own_after[name], surrogates) | absent}
    return _attach(results, outputs), (own_after, *inner_after)


def _attach(values: Leaves, surrogates: Leaves) -> Leaves:
    """Return `values` with the derivatives of `surrogates`."""
    attached = dict(values)
    for path, surrogate in surrogates.items():
        value = values[path]
        attached[path] = (value.to(wide_dtype(value.dtype)) - (surrogate.detach() - surrogate)).to(value.dtype)
    return attached
