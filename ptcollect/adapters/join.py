"""Uneven inputs under torch's `Join` context."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from torch.distributed.algorithms.join import JoinHook

from ptcollect.stages.pipeline import Pipeline


def active_rank_weight(pipeline: Pipeline, *, joined: bool) -> float | None:
    """Return the weight that makes a mean count only ranks that still have inputs; None if `pipeline` takes no mean."""
    return float(not joined) if all(reducer.result == "mean" for reducer in pipeline.reducers()) else None


@dataclass
class CallbackJoinHook(JoinHook):
    """Calls `shadow` for each step that other ranks still take, and `finish` when all have joined."""

    shadow: Callable[[], None]
    finish: Callable[[bool], None]

    def main_hook(self) -> None:
        self.shadow()

    def post_hook(self, is_last_joiner: bool) -> None:
        self.finish(is_last_joiner)
