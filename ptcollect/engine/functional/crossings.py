"""Records the backward passes that cross ranks through a differentiable call, which ``weight`` cannot weight.

After such a pass, a rank's gradient holds terms of the other ranks' losses, and those have other weights.
"""

from __future__ import annotations

from collections.abc import Callable

from ptcollect.errors import PipelineError
from ptcollect.foundation.torch_internals import find_last_graph_task, graph_task

_crossings: dict[frozenset[int], tuple[int, object]] = {}  # global ranks -> the last graph task and its stage


def note_crossing(ranks: frozenset[int], stage: object) -> None:
    """Record that the running backward pass sends the cotangents of `stage` between `ranks`."""
    _crossings[ranks] = graph_task(), stage


def refuse_weighted_crossing(list_ranks: Callable[[], frozenset[int]]) -> None:
    """Raise a PipelineError if the running pass, or else the last one, has crossed ranks that ``weight`` weights."""
    between = [(ranks, *crossing) for ranks, crossing in _crossings.items() if len(ranks & list_ranks()) > 1]
    last_task = find_last_graph_task() if between else 0
    for ranks, task, stage in between:
        if task >= last_task:  # the tasks of reentrant checkpoints have higher numbers than their pass
            raise PipelineError(
                f"weight: expected each rank's gradient to come from its own loss, but the backward pass of {stage!r} "
                f"has mixed those of the ranks {sorted(ranks)}; omit weight=, and multiply each rank's loss by "
                "weight / pc.average()(float(weight)) instead"
            )
