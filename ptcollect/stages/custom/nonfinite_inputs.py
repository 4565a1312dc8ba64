"""Propagates NaN and Inf to all ranks when custom stages could hide them; see law 12 in docs/design.md.

A custom stage may send signs or votes, which cannot represent NaN. With loss scaling, the ranks therefore exchange one
small message that says which inputs were not finite. On NCCL, that message is an all-reduce on the GPU. Without loss
scaling, the custom stage's result is used as is, unless a transform finds NaN in its new state (`transforms.py`).
"""

from __future__ import annotations

from dataclasses import dataclass, field

import torch
from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.axis_names import AxisName, list_dims
from ptcollect.foundation.leaves.dtypes import select_floating
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.chain import Chain
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import any_of
from ptcollect.stages.custom.marks import mark_leaves, restore_nan
from ptcollect.stages.partition import Partition
from ptcollect.stages.piecewise import Piecewise
from ptcollect.stages.pipeline import Pipeline


def find_unguarded_leaves(pipeline: Pipeline, paths: frozenset[str], step: int) -> frozenset[str]:
    """Return the leaves among `paths` whose NaN may enter the state without skipping the step."""
    _, dropped = _route_leaves(pipeline, paths, step)
    return dropped.union(pipeline.buffer_paths)


def expose_overflows(
    pipeline: Pipeline, paths: frozenset[str], step: int, weight: float | Tensor | None, *, is_traced: bool
) -> Pipeline:
    """Return `pipeline`, wrapped so that its custom stages cannot hide NaN or Inf in the leaves `paths`.

    The inputs of a rank whose `weight` is 0 are ignored.
    """
    hidden, _ = _route_leaves(pipeline, paths, step)
    marks = Marks(pipeline, hidden.difference(pipeline.buffer_paths), weight, is_traced)
    # Shared beside the payload, the marks would deadlock a reducer whose ranks make unequal numbers of requests.
    return Chain((_RecordMarks(marks), *pipeline.sequence(), _ShareMarks(marks)))


def refuse_hidden_overflows(
    pipeline: Pipeline, paths: frozenset[str], step: int, weight: float | Tensor | None
) -> Pipeline:
    """Return `pipeline`, wrapped so that it raises if it hides this rank's NaN or Inf. That sends nothing."""
    _, dropped = _route_leaves(pipeline, paths, step)
    marks = Marks(pipeline, paths.difference(dropped, pipeline.buffer_paths), weight, is_traced=False)
    return Chain((_RecordMarks(marks), *pipeline.sequence(), _RefuseHidden(marks)))


def _route_leaves(pipeline: Pipeline, paths: frozenset[str], step: int) -> tuple[frozenset[str], frozenset[str]]:
    """Classify the leaves `paths` by how `pipeline` treats their NaN values in `step`.

    Returns two sets: the leaves whose NaN a stage may lose by accident, and those whose NaN a stage discards by design.
    """
    stage, children = pipeline.wrapper or pipeline, pipeline.children()
    if stage.drops_nonfinite or (pipeline.sends and pipeline.copies):
        return frozenset(), paths
    parts = [paths] * len(children)
    if isinstance(pipeline, Partition):
        parts = list(map(frozenset, pipeline.split_paths(paths, allows_unmatched=True)))
    elif isinstance(pipeline, Piecewise):
        children, parts = (pipeline.get_piece(step),), [paths]
    hidden, dropped = frozenset[str](), frozenset[str]()
    for child, part in zip(children, parts, strict=True):
        child_hidden, child_dropped = _route_leaves(child, part - dropped, step)
        hidden, dropped = hidden | child_hidden, dropped | child_dropped
    if stage.may_hide_nonfinite and not pipeline.restores_nan:
        hidden |= paths - dropped
    return hidden, dropped


@dataclass(eq=False)
class Marks:
    """Records which of the leaves `paths` contain NaN or Inf before the communicating stage `sender` runs.

    Each leaf's flag is a scalar tensor; see `mark_leaves`.
    """

    sender: Pipeline
    paths: frozenset[str]
    weight: float | Tensor | None
    is_traced: bool
    own: Leaves = field(default_factory=dict)

    def record(self, tree: Leaves) -> None:
        """Record which tracked leaves of `tree` hold NaN or Inf, before any stage can overwrite them."""
        watched = {path: leaf for path, leaf in tree.items() if path in self.paths}
        # Under vmap, the marks must have a batch dim on all ranks or on none.
        marks = mark_leaves(watched, skips_finite=not self.is_traced)
        if isinstance(self.weight, Tensor):
            self.own |= {path: torch.where(self.weight == 0, 0, mark) for path, mark in marks.items()}
        elif self.weight != 0:
            self.own |= marks

    async def share(self, tree: Leaves, context: Context) -> Leaves:
        """Exchange the NaN and Inf flags between ranks, and return the combined flags by leaf path.

        Only the dtypes and devices of `tree` are read.
        """
        marks, watched = dict(self.own), self.paths.intersection(select_floating(tree))
        for axis, sent in self.sender.sent(frozenset(tree), context).items():
            paths = sorted(sent & watched)
            if not paths or context.axes[axis].size == 1:
                continue
            device = tree[paths[0]].device
            if self.is_traced or (list_dims(axis)[0], device.type) in context.call.links.streamed:
                marks |= await _sum_marks(marks, paths, device, context, axis)
            else:
                found = await any_of(paths, _read_marks(marks), context.along([axis]))
                marks |= {path: torch.tensor(torch.nan, device="cpu") for path in paths if path in found}
        if context.nonfinite is not None and marks:
            context.nonfinite.look_at_marks(marks)
        return marks


@dataclass(frozen=True, repr=False)
class _RecordMarks(Pipeline):
    leafwise = True

    marks: Marks

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        self.marks.record(tree)
        return tree, state


@dataclass(frozen=True, repr=False)
class _ShareMarks(Pipeline):
    leafwise = True

    marks: Marks

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        return restore_nan(tree, await self.marks.share(tree, context)), state


@dataclass(frozen=True, repr=False)
class _RefuseHidden(Pipeline):
    leafwise = True

    marks: Marks

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        overflowed = _read_marks(self.marks.own).intersection(tree)
        if overflowed and not _read_marks(mark_leaves(tree)):
            raise PipelineError(
                f"leaf {min(overflowed)!r} has NaN or Inf, which custom code in {self.marks.sender.as_typed} hides "
                "from a GradScaler that was not passed; pass loss_scale=scaler, so that all ranks skip the step"
            )
        return tree, state


async def _sum_marks(marks: Leaves, paths: list[str], device: torch.device, context: Context, axis: AxisName) -> Leaves:
    finite = torch.zeros((), dtype=torch.float32, device=device)
    own = torch.stack([marks.get(path, finite).to(device) for path in paths])
    total = await context._sum_along(axis, (own * 0).float())  # 0 or NaN, whose sum cannot overflow
    return dict(zip(paths, total.unbind(), strict=True))


def _read_marks(marks: Leaves) -> set[str]:
    if not marks:
        return set()
    device = next(iter(marks.values())).device
    are_finite = torch.stack([mark.to(device) for mark in marks.values()]).isfinite().tolist()
    return {path for path, is_finite in zip(marks, are_finite, strict=True) if not is_finite}
