"""Checkpoints that ranks have saved on their own, at different local steps of one round.

That happens where a rank has counted a skipped step that the loop then repeated; only a gathering save notices it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from ptcollect.errors import warn_caller
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.replicas import replace_steps
from ptcollect.stages.pipeline import Pipeline


def are_in_one_round(pipeline: Pipeline, steps: Collection[Any]) -> bool:
    """Return whether the state of `pipeline` is the same after all `steps`, apart from the count."""
    return None not in steps and all(map(pipeline.is_idle, range(min(steps), max(steps))))


def align_steps(checkpoint: State, steps: Collection[int], target: int) -> State:
    """Return `checkpoint` as if all ranks had saved it at `target` and not at `steps`, with a warning."""
    warn_caller(
        f"the ranks saved this checkpoint at the local steps {sorted(steps)} of one round, and all resume at step "
        f"{target}. A loop that repeats skipped steps causes that; otherwise, a rank's part is from another save",
        RuntimeWarning,
    )
    aligned: State = replace_steps(checkpoint, target)
    return aligned
