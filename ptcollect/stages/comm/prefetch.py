"""Collect the results of pipeline calls that were started early to overlap communication with training."""

from __future__ import annotations

from typing import Any

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.comm.context import Context


async def run_or_collect(
    pipeline: Any, tree: Leaves, state: StageStates, step: int, context: Context
) -> tuple[Leaves, StageStates]:
    """Return the result of `pipeline` on `tree`: from the prefetcher if there is one, or else by running it now."""
    if context.call.links.prefetcher is None:
        return await context.replace(step=step).apply(pipeline, tree, state)
    out, new_state = context.call.links.prefetcher.result(pipeline, tree, state, step)
    if context.nonfinite is not None:
        context.nonfinite.look_at_leaves(out)
    return out, new_state
