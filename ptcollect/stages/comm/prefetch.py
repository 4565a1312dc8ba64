"""Calls that begin before their result is needed, so that ranks train on while messages travel."""

from __future__ import annotations

from typing import Any

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.comm.context import Context


async def performed(
    pipeline: Any, tree: Leaves, state: StageStates, step: int, context: Context
) -> tuple[Leaves, StageStates]:
    """What `pipeline` gives for `tree`: by a call that has begun earlier, or else here and now."""
    if context.prefetcher is None:
        return await context.replace(step=step).apply(pipeline, tree, state)
    out, after = context.prefetcher.result(pipeline, tree, state, step)
    if context.nonfinite is not None:
        context.nonfinite.look_at_leaves(out)
    return out, after
