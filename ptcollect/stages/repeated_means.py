"""Warns of a chain in which one plain mean directly follows another over the same ranks."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from ptcollect.errors import warn_caller
from ptcollect.stages.pipeline import Pipeline


def warn_of_repeated_mean(program: Sequence[Pipeline]) -> None:
    """Warn if a step of a chain's `program` averages a result that is already equal on its ranks."""
    if (means := find_repeated_mean(program)) is None:
        return
    first, second = means
    warn_caller(
        f"ptcollect: chain(...) averages twice over the same ranks: {first!r} already gives every rank the mean, so "
        f"{second!r} after it only adds traffic. Each of them is a complete mean; keep one"
    )


def find_repeated_mean(program: Sequence[Pipeline]) -> tuple[Pipeline, Pipeline] | None:
    """Return the first two plain means in `program` that have the same mesh dim and no stage between them."""
    for earlier, second in itertools.pairwise(program):
        if not _is_plain_mean(second):
            continue
        first = _find_last_step(earlier)
        if _is_plain_mean(first) and first.axis == second.axis:
            return first, second
    return None


def _is_plain_mean(step: Pipeline) -> bool:
    is_builtin_reducer = step.sends and step.is_builtin and not step.runs_user_code
    return is_builtin_reducer and step.elementwise and not step.is_half


def _find_last_step(step: Pipeline) -> Pipeline:
    """Return the step that `step` ends with, inside the transforms that are known to leave the ranks equal."""
    while _keeps_consensus(step):
        step = step.children()[0].sequence()[-1]
    return step


def _keeps_consensus(step: Pipeline) -> bool:
    transform = step.wrapper
    if transform is None or transform.runs_user_code:
        return False
    changes_ranks_or_steps = transform.sends or transform.round_schedule is not None
    return step.consensus and not changes_ranks_or_steps
