"""Law 12 for pipelines in which custom code decides what is sent.

The payload of such a pipeline may be signs or votes, which cannot carry NaN. So the ranks look at their inputs, and
tell each other in one small message which leaves were not finite. On NCCL that is an all-reduce in the stream.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtypes import fractional
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.chain import Chain
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import any_of
from ptcollect.stages.hidden_values import mark_leaves, restore_nan
from ptcollect.stages.pipeline import Pipeline


def watch_inputs(pipeline: Pipeline, *, weight: float | Tensor | None, is_traced: bool) -> Pipeline:
    """Return `pipeline` between the two stages that do this. The input of a rank whose `weight` is 0 does not count."""
    marks: Leaves = {}
    first = _MarkInputs(marks, pipeline.buffer_paths, weight, is_traced)
    return Chain((first, *pipeline.sequence(), _ShareMarks(marks, pipeline, is_traced)))


@dataclass(frozen=True, repr=False)
class _MarkInputs(Pipeline):
    leafwise = True

    marks: Leaves = field(compare=False)
    buffers: tuple[str, ...]
    weight: float | Tensor | None = field(compare=False)
    is_traced: bool

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        watched = {path: leaf for path, leaf in tree.items() if path not in self.buffers}
        # Under vmap, the marks must have a batch dim on all ranks or on none.
        marks = mark_leaves(watched, skips_finite=not self.is_traced)
        if isinstance(self.weight, Tensor):
            self.marks.update({path: torch.where(self.weight == 0, 0, mark) for path, mark in marks.items()})
        elif self.weight != 0:
            self.marks.update(marks)
        return tree, state


@dataclass(frozen=True, repr=False)
class _ShareMarks(Pipeline):
    leafwise = True

    marks: Leaves = field(compare=False)
    sender: Pipeline
    is_traced: bool

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        marks, floating = dict(self.marks), fractional(tree)
        for axis, sent in self.sender.sent(frozenset(tree), context).items():
            paths = sorted(sent & floating.keys())
            if not paths or context.axes[axis].size == 1:
                continue
            device = tree[paths[0]].device
            if self.is_traced or (axis, device.type) in context.streamed:
                marks |= await _sum_marks(marks, paths, device, context.along([axis]))
            else:
                found = await any_of(paths, _read_marks(marks), context.along([axis]))
                marks |= {path: torch.tensor(torch.nan, device="cpu") for path in paths if path in found}
        if context.nonfinite is not None and marks:
            context.nonfinite.look_at_marks(marks)
        return restore_nan(tree, marks), state


async def _sum_marks(marks: Leaves, paths: list[str], device: torch.device, context: Context) -> Leaves:
    finite = torch.zeros((), dtype=torch.float32, device=device)
    own = torch.stack([marks.get(path, finite).to(device) for path in paths])
    total: Tensor = await context.all_reduce((own * 0).float())  # 0 or NaN, whose sum cannot overflow
    return dict(zip(paths, total.unbind(), strict=True))


def _read_marks(marks: Leaves) -> set[str]:
    if not marks:
        return set()
    device = next(iter(marks.values())).device
    are_finite = torch.stack([mark.to(device) for mark in marks.values()]).isfinite().tolist()
    return {path for path, is_finite in zip(marks, are_finite, strict=True) if not is_finite}
