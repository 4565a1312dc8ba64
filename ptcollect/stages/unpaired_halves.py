"""Checks of pipelines that take or return shards: those with a `reduce_scatter` or `gather_shards` on its own."""

from __future__ import annotations

from collections.abc import Sequence

from ptcollect.errors import PipelineError
from ptcollect.foundation.axis_names import list_dims
from ptcollect.stages.global_norm import ClipByGlobalNorm
from ptcollect.stages.pipeline import Pipeline


def list_unpaired_halves(steps: Sequence[Pipeline]) -> list[Pipeline]:
    """Return the scatters in the sequence `steps` that no gather follows, and the gathers that follow no scatter."""
    unpaired: list[Pipeline] = []
    for step in steps:
        if step.is_half:
            halves = [step]
        elif len(step.sequence()) > 1:
            halves = list_unpaired_halves(step.sequence())
        else:  # the children of a partition are alternatives
            halves = [half for child in step.children() for half in list_unpaired_halves([child])]
        gathers_all = not step.uneven and all(reducer.is_half for reducer in step.reducers())
        paired_axes = {half.axis for half in halves if half.consensus and gathers_all}
        paired_axes &= {half.axis for half in unpaired if not half.consensus}
        unpaired = [half for half in (*unpaired, *halves) if half.axis not in paired_axes]
    return unpaired


def check_steps_on_shards(steps: Sequence[Pipeline]) -> None:
    """Raise a PipelineError if one of the `steps` of a chain would take this rank's shard for the whole tree."""
    for index, step in enumerate(steps):
        scatters = [half for half in list_unpaired_halves(steps[:index]) if not half.consensus]
        gathers = [half for half in list_unpaired_halves(steps[index + 1 :]) if half.consensus]
        if scatters and step.is_half and not step.consensus:
            raise PipelineError(
                f"{step!r} after {scatters[0]!r} would divide the same rows again; call it separately on the result "
                "of own_shard, or put gather_shards between them"
            )
        if (scatters or gathers) and not step.communicates:
            _check_norms(step, (scatters or gathers)[0])


def _check_norms(step: Pipeline, half: Pipeline) -> None:
    for stage in step.all_stages():
        if not isinstance(stage, ClipByGlobalNorm):
            continue
        has_same_dims = stage.axis is None or set(list_dims(stage.axis)) == set(list_dims(half.axis))
        if stage.parts is None or not has_same_dims:
            fix = ClipByGlobalNorm(stage.max_norm, half.axis, "*")
            raise PipelineError(
                f"{stage!r} beside {half!r} would use the norm of only this rank's shard; write {fix!r}, or a "
                "narrower pattern if some leaves are whole"
            )


def refuse_unpaired_half(caller: str, pipeline: Pipeline) -> None:
    """Raise a PipelineError if `pipeline` takes or returns shards, which `caller` would treat as whole gradients."""
    if halves := list_unpaired_halves([pipeline]):
        raise PipelineError(
            f"{caller}: {halves[0]!r} is only half of a mean, but whole gradients are needed here; use average(). "
            "For a sharded optimizer, call both halves in its step, on a model without DDP or attach"
        )
