"""Checkpoints that ranks have saved on their own, at different local steps of one round.

That happens where a rank has counted a skipped step that the loop then repeated; only a gathering save notices it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from ptcollect.adapters.attachment import Attachment
from ptcollect.errors import warn_caller
from ptcollect.foundation.state.formats import list_shards
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.replicas import replace_steps


def can_align_steps(handle: Attachment, checkpoint: State, steps: Collection[Any]) -> bool:
    """Return whether the parts of `checkpoint` are whole replicas, whose `steps` lie within one round.

    If a replica has several ranks, different steps may mean that it would be put together from two saves.
    """
    is_whole = handle.slot.groups == 1 and not list_shards(checkpoint.get("replicas", {}))
    return is_whole and None not in steps and all(map(handle.pipeline.is_idle, range(min(steps), max(steps))))


def align_steps(checkpoint: State, steps: Collection[int], target: int) -> State:
    """Return `checkpoint` as if all ranks had saved it at `target` and not at `steps`, with a warning."""
    warn_caller(
        f"the ranks saved this checkpoint at the local steps {sorted(steps)} of one round, and all resume at step "
        f"{target}. A loop that repeats skipped steps causes that; otherwise, a rank's part is from another save",
        RuntimeWarning,
    )
    aligned: State = replace_steps(checkpoint, target)
    return aligned
