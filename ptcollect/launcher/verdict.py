"""Turns the timed steps of a comparison into its report."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

from ptcollect.commands.quantities import duration, format_number

FEWEST_STEPS = 3
_STEPS_IN_SPREAD = 4  # the fastest ones; an evaluation or a save only ever makes a step longer
_MARGIN = 0.95  # so few steps often leave a small gap by chance


class TimedStep(NamedTuple):
    """The duration of one step, and the bytes that this rank has sent in it."""

    seconds: float
    sent: float


def describe_comparison(
    baseline_name: str, baseline: Sequence[TimedStep], name: str, pipeline: Sequence[TimedStep]
) -> list[str]:
    """Return a line for each reduction, and one with the ratio and the advice.

    A difference counts only if the two spreads are apart.

    >>> own = [TimedStep(seconds, 8e6) for seconds in (2.0, 2.1, 1.9)]
    >>> ours = [TimedStep(seconds, 2e6) for seconds in (1.0, 1.1, 0.9)]
    >>> for line in describe_comparison("DDP", own, "sqrt8", ours):
    ...     print(line)
    DDP: 2 s per step (1.9 s to 2.1 s), 8 MB per rank
    sqrt8: 1 s per step (900 ms to 1.1 s), 2 MB per rank
    ratio 0.50: sqrt8 is faster, so keep it if the loss stays as good.
    """
    baseline_lowest, baseline_highest = _find_spread(baseline)
    lowest, highest = _find_spread(pipeline)
    if highest < _MARGIN * baseline_lowest:
        advice = f"{name} is faster, so keep it if the loss stays as good."
    elif baseline_highest < _MARGIN * lowest:
        advice = f"{name} is slower, so run the job without this command."
    else:
        advice = f"the difference is within the noise, so there is no reason to use {name} here."
    ratio = _find_median_seconds(pipeline) / _find_median_seconds(baseline)
    return [_describe_steps(baseline_name, baseline), _describe_steps(name, pipeline), f"ratio {ratio:.2f}: {advice}"]


def _find_median_seconds(steps: Sequence[TimedStep]) -> float:
    return median(step.seconds for step in steps)


def _find_spread(steps: Sequence[TimedStep]) -> tuple[float, float]:
    fastest = sorted(step.seconds for step in steps)[:_STEPS_IN_SPREAD]
    return fastest[0], fastest[-1]


def _describe_steps(name: str, steps: Sequence[TimedStep]) -> str:
    lowest, highest = _find_spread(steps)
    sent = _format_bytes(median(step.sent for step in steps))
    seconds = _find_median_seconds(steps)
    return f"{name}: {duration(seconds)} per step ({duration(lowest)} to {duration(highest)}), {sent} per rank"


def _format_bytes(count: float) -> str:
    for scale, unit in ((1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
        if count >= scale:
            return f"{format_number(count / scale)} {unit}"
    return f"{count:.0f} bytes"
