"""Uneven inputs under torch's `Join` context."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch.distributed.algorithms.join import JoinHook

from ptcollect.foundation.options import RunOptions
from ptcollect.stages.pipeline import Pipeline


def choose_join_weight(pipeline: Pipeline, options: RunOptions, has_joined: bool, divides_by_active: bool) -> Any:
    """Return this rank's ``weight`` option under `Join`, so that a mean can exclude ranks that ran out of inputs."""
    if options.get("weight") is not None:
        return 0.0 if has_joined else options["weight"]
    takes_mean = all(reducer.result == "mean" for reducer in pipeline.reducers())
    return float(not has_joined) if divides_by_active and takes_mean else None


@dataclass
class CallbackJoinHook(JoinHook):
    """A `JoinHook` made of two callbacks.

    After this rank runs out of inputs, `shadow` is called for each step that the other ranks still take. `finish` is
    called when all ranks have joined.
    """

    shadow: Callable[[], None]
    finish: Callable[[bool], None]

    def main_hook(self) -> None:
        self.shadow()

    def post_hook(self, is_last_joiner: bool) -> None:
        self.finish(is_last_joiner)
