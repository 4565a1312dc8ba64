"""The options of ``doctor`` and ``bench`` that set time limits, the device and the backend.

They need typer, which the users of ``arguments.py`` may lack.
"""

from __future__ import annotations

import math
from typing import Annotated

import torch
import typer

from ptcollect.foundation.sizes import parse_seconds
from ptcollect.measure.devices import select_device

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


DeviceOption = Annotated[
    str,
    typer.Option(
        "--device",
        parser=str.lower,
        metavar="TYPE",
        help="Device type, such as cpu or cuda. Default: a GPU if every rank has its own.",
    ),
]
BackendOption = Annotated[
    str,
    typer.Option(
        "--backend",
        parser=str.lower,
        metavar="NAME",
        help="Backend for init_process_group. Default: the device's default backend.",
    ),
]


def read_device(name: str, backend: str) -> tuple[torch.device, str]:
    """Select the device, and report a wrong choice as a usage error."""
    try:
        return select_device(name, backend)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
