"""Gradients of a scaled loss: the pipeline sees true ones, and its result is scaled again."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtypes import has_fractions, has_little_range, make_divisor, restrided, wide_dtype
from ptcollect.foundation.leaves.tree import Donated, Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.chain import Chain
from ptcollect.stages.comm.context import Context
from ptcollect.stages.maps import LeafMap
from ptcollect.stages.pipeline import Pipeline


def unscaled(pipeline: Pipeline, scale: float, like: Leaves) -> Pipeline:
    """`pipeline` between a division and a multiplication by `scale`, for leaves that look like these."""
    dtypes = {path: leaf.dtype for path, leaf in like.items()}
    return Chain((Divided(scale), *pipeline.sequence(), Multiplied(scale, dtypes)))


def travelling(context: Context, scale: float, like: Leaves) -> Context:
    """What reducers are told: numbers travel scaled and in the dtypes they came in, as loss scaling means them to."""
    narrow = {path: leaf for path, leaf in like.items() if has_little_range(leaf.dtype)}
    return context.replace(wire=replace(context.wire, loss_scale=scale).like(narrow))


def check_loss_scale(pipeline: Pipeline, scale: Any) -> None:
    """Raise a ValueError for a scale that is none, or for a pipeline that is not given gradients."""
    if scale is None:
        return
    if isinstance(scale, bool) or not isinstance(scale, (int, float)) or not 0 < scale < math.inf:
        raise ValueError(
            f"loss_scale: expected a positive number such as scaler.get_scale(), got {scale!r}; a GradScaler "
            "comes to 0 when every step overflows: look for NaN in the model"
        )
    if pipeline.works_on == "parameters":
        raise ValueError(f"loss_scale={scale}: {pipeline!r} works on parameters, which have none; leave it out")


@dataclass(frozen=True, repr=False)
class Divided(Pipeline):
    """Each floating leaf divided by the scale, in float32 where its own dtype has too little range for the result."""

    leafwise = True
    scale: float

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        donated = isinstance(tree, Donated)
        return Donated({path: self._divided(leaf, donated=donated) for path, leaf in tree.items()}), state

    def _divided(self, leaf: Tensor, *, donated: bool) -> Tensor:
        if not has_fractions(leaf):
            return leaf if donated else leaf.clone()
        if has_little_range(leaf.dtype):
            wide = leaf.to(wide_dtype(leaf.dtype))
            return restrided(wide.div_(make_divisor(self.scale, wide)), leaf)
        scale = make_divisor(self.scale, leaf)
        return leaf.div_(scale) if donated and leaf.is_contiguous() else restrided(leaf / scale, leaf)


@dataclass(frozen=True, repr=False)
class Multiplied(LeafMap):
    """Each floating leaf times the scale, in the dtype it came in."""

    scale: float
    dtypes: Mapping[str, torch.dtype]

    def changed(self, leaf: Tensor, path: str) -> Tensor:
        return restrided((leaf * self.scale).to(self.dtypes[path]), leaf) if has_fractions(leaf) else leaf
