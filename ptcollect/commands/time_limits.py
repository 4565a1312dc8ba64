"""Reads the time limits of ``doctor`` and ``bench``, such as ``--timeout 2min``."""

from __future__ import annotations

import math

import typer

from ptcollect.foundation.sizes import parse_seconds

_LONGEST_SECONDS = 1e6  # 11 days; much longer waits overflow the timers of Python and torch


def read_time_limit(text: str | float) -> float:
    """Return the seconds of a time limit. A bare number means seconds.

    >>> read_time_limit("2min"), read_time_limit("20")
    (120.0, 20.0)
    """
    try:
        seconds = float(text)
    except ValueError:
        seconds = _parse_with_unit(text)
    if math.isnan(seconds) or seconds < 1:
        raise typer.BadParameter(f'expected a time of at least 1 s, such as "20" or "2min", got {text!r}')
    return min(seconds, _LONGEST_SECONDS)


def _parse_with_unit(text: str | float) -> float:
    try:
        return parse_seconds(text, "time limit")
    except ValueError as error:
        raise typer.BadParameter(str(error).removeprefix("time limit: ").replace('"20ms"', '"2min"', 1)) from None
