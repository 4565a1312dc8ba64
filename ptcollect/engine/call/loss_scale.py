"""Runs a pipeline on gradients that are multiplied by a loss scale, as with a GradScaler.

If every stage commutes with scaling, the pipeline runs directly on the scaled gradients, and its codecs keep the
residuals unscaled; see `Wire.leaf_scale`. Otherwise the gradients are unscaled before the pipeline and rescaled after
it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.leaves.cuda_graphs import build_capture_error, refuse_captured_weight
from ptcollect.foundation.leaves.dtypes import (
    fresh_copy,
    has_distinct_elements,
    has_fractions,
    has_little_range,
    make_divisor,
    match_strides,
    wide_dtype,
)
from ptcollect.foundation.leaves.events import is_capturing
from ptcollect.foundation.leaves.tree import Donated, Leaves
from ptcollect.foundation.options import Options, RunOptions
from ptcollect.foundation.state.layout import StageStates
from ptcollect.foundation.torch_internals import copy_each, divide_each, scale_each
from ptcollect.stages.chain import Chain
from ptcollect.stages.comm.context import Context
from ptcollect.stages.hints import EngineHints
from ptcollect.stages.pipeline import Pipeline

_ANY_SCALE = 2.0
"""Stands for a scale whose value is not needed. That there is one still matters: it lets a float16 sum overflow."""


def read_options(pipeline: Pipeline, options: RunOptions) -> Options:
    """Validate the options of a pipeline call, and return them as `Options`.

    A GradScaler's scale is read only if `pipeline` needs its value, because reading it synchronizes with the device.
    """
    reads_scale = (scale := options.get("loss_scale")) is not None and _needs_scale(pipeline)
    if reads_scale and isinstance(scale, torch.amp.GradScaler) and scale.is_enabled() and is_capturing():
        raise build_capture_error("loss_scale", "the host must read the GradScaler's scale from the device")
    if "weight" in options and options["weight"] is not None:
        refuse_captured_weight(options["weight"])
    return Options.read(options, reads_scale=reads_scale)


def check_loss_scale(pipeline: Pipeline, scale: Any) -> None:
    """Raise a ValueError if `scale` is invalid, or if `pipeline` does not work on gradients."""
    if scale is None or (callable(scale) and not _needs_scale(pipeline)):
        return
    if isinstance(scale, torch.amp.GradScaler):  # `Options.read` has replaced one that was passed directly
        fix = "pass the scaler itself: loss_scale=scaler"
        raise ValueError(f"loss_scale: expected the function to return a number, got a GradScaler; {fix}")  # noqa: TRY004
    if isinstance(scale, bool) or not isinstance(scale, (int, float)) or not 0 < scale < math.inf:
        raise ValueError(
            f"loss_scale: expected a GradScaler, a positive number or a function that returns one, got {scale!r}; a "
            "scaler reaches 0 if every step overflows, so in that case look for NaN in the model"
        )
    if pipeline.works_on == "parameters":
        raise ValueError(
            f"loss_scale={scale}: {pipeline.as_typed} works on parameters, but loss scaling applies only to "
            "gradients; remove loss_scale"
        )


def apply_loss_scale(
    pipeline: Pipeline, context: Context, scale: float | Callable[[], float], like: Leaves, *, is_traced: bool
) -> tuple[Pipeline, Context]:
    """Return `pipeline` and `context` adapted to loss-scaled gradients with the dtypes of `like`."""
    if callable(scale) or (scale != 1 and not _needs_scale(pipeline)):
        scale = _ANY_SCALE
    dtypes = {path: leaf.dtype for path, leaf in like.items()}
    if not is_traced and can_stay_scaled(pipeline, scale, set(dtypes.values())):
        return pipeline, context.replace(wire=context.wire.replace(loss_scale=scale, leaf_scale=scale))
    # Custom code may keep the tensors that it returns.
    owns_result = not any(stage.runs_user_code for stage in pipeline.all_stages())
    stages = Unscale(scale, is_traced), *pipeline.sequence(), Rescale(scale, is_traced, dtypes, owns_result)
    # Widened leaves are still sent scaled and in their own dtype.
    narrow = {path: leaf for path, leaf in like.items() if has_little_range(leaf.dtype)}
    return Chain(stages), context.replace(wire=context.wire.replace(loss_scale=scale).like(narrow))


def _needs_scale(pipeline: Pipeline) -> bool:
    """Return whether the result, the state or the payload of `pipeline` depends on the value of the loss scale."""
    return not _takes_scaled(pipeline) or any(stage.engine_hints.reads_scale for stage in pipeline.all_stages())


def _takes_scaled(pipeline: Pipeline) -> bool:
    # A custom stage may have inherited the hints of a built-in one.
    return all(stage.engine_hints.takes_scaled and not stage.runs_user_code for stage in pipeline.all_stages())


def can_stay_scaled(pipeline: Pipeline, scale: float, dtypes: set[torch.dtype]) -> bool:
    """Return whether `pipeline` may run on scaled leaves of these dtypes."""
    if any(map(has_little_range, dtypes)):
        return False
    if scale == 1 or not _needs_scale(pipeline):
        return True
    # A power of two is exact in eager code and in kernels alike. Below 1, unscaling a residual could overflow.
    is_exact = math.frexp(scale)[0] == 0.5 and 1 < scale < 2.0**63
    # The rounding error of a bfloat16 result enters the residual outside the codec's pass.
    return is_exact and torch.bfloat16 not in dtypes and _takes_scaled(pipeline)


@dataclass(frozen=True, repr=False)
class Unscale(Pipeline):
    """Divides each floating-point leaf by the scale, in float32 if its own dtype has too little range."""

    leafwise = True

    scale: float
    is_traced: bool

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        is_donated, out = isinstance(tree, Donated), Donated(tree)
        remaining = dict(tree)
        for paths in () if self.is_traced else _group_paths(tree):
            leaves = [remaining.pop(path) for path in paths]
            out.update(zip(paths, map(match_strides, self._divide_group(leaves, is_donated), leaves), strict=True))
        for path, leaf in remaining.items():
            if leaf.dtype in (torch.cfloat, torch.cdouble) and math.frexp(self.scale)[0] == 0.5:
                # Older releases of torch round a complex quotient, even that by a power of two.
                out[path] = match_strides(leaf * (1 / self.scale), leaf)
            elif has_fractions(leaf):
                wide = leaf.to(wide_dtype(leaf.dtype)) if has_little_range(leaf.dtype) else leaf
                out[path] = match_strides(wide / make_divisor(self.scale, wide), leaf)
            elif not is_donated:
                out[path] = fresh_copy(leaf)
        return out, state

    def _divide_group(self, leaves: list[Tensor], in_place: bool) -> Sequence[Tensor]:
        if has_little_range(leaves[0].dtype):
            leaves, in_place = _copy_group(leaves, wide_dtype(leaves[0].dtype)), True
        return divide_each(leaves, make_divisor(self.scale, leaves[0]), in_place=in_place)


@dataclass(frozen=True, repr=False)
class Rescale(Pipeline):
    """Multiplies each floating-point leaf by the scale, and returns it in the dtype that it had before `Unscale`."""

    leafwise = True
    engine_hints = EngineHints(never_fails=True)

    scale: float
    is_traced: bool
    dtypes: Mapping[str, torch.dtype]
    in_place: bool
    """Whether the leaves may be overwritten even if they are not `Donated`."""

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        # The mean of an integer leaf is a float by now, but has never been scaled.
        out, remaining = dict(tree), {path: x for path, x in tree.items() if _can_scale(self.dtypes[path])}
        for paths in () if self.is_traced else _group_paths(remaining, self.dtypes):
            leaves = [remaining.pop(path) for path in paths]
            products = leaves if self.in_place or isinstance(tree, Donated) else _copy_group(leaves, leaves[0].dtype)
            scale_each(products, self.scale)
            if (dtype := self.dtypes[paths[0]]) != leaves[0].dtype:
                products = _copy_group(products, dtype)
            out.update(zip(paths, products, strict=True))
        for path, leaf in remaining.items():
            out[path] = match_strides((leaf * self.scale).to(self.dtypes[path]), leaf)
        return out, state


def _can_scale(dtype: torch.dtype) -> bool:
    return dtype.is_floating_point or dtype.is_complex


def _group_paths(tree: Leaves, dtypes: Mapping[str, torch.dtype] | None = None) -> list[list[str]]:
    """Group the paths of floating-point leaves by device, dtype and target dtype, for ``torch._foreach`` operations.

    `dtypes` gives the target dtypes. Leaves that these operations cannot write, such as expanded views, are omitted.
    """
    groups: dict[object, list[str]] = {}
    for path, leaf in tree.items():
        if leaf.is_floating_point() and not leaf.is_neg() and (leaf.is_contiguous() or has_distinct_elements(leaf)):
            groups.setdefault((leaf.device, leaf.dtype, dtypes and dtypes[path]), []).append(path)
    return list(groups.values())


def _copy_group(leaves: list[Tensor], dtype: torch.dtype) -> list[Tensor]:
    """Return copies of `leaves` in `dtype`, with their strides."""
    copies = [leaf.new_empty_strided(leaf.shape, leaf.stride(), dtype=dtype) for leaf in leaves]
    copy_each(copies, leaves)
    return copies
