"""Formatting of numbers and durations for command-line output."""

from __future__ import annotations


def format_number(number: float) -> str:
    """Format `number` with three significant digits, or as a rounded integer if it is 100 or more."""
    return f"{number:.3g}" if number < 100 else f"{number:.0f}"


def format_gigabytes(size: float) -> str:
    """Format `size` bytes as a number of GB, with a lower limit of 0.01."""
    return format_number(max(round(size / 1e9, 2), 0.01))


def duration(seconds: float) -> str:
    """Format `seconds` with three digits and a suitable unit."""
    for limit, scale, unit in ((1e-3, 1e-6, "µs"), (1.0, 1e-3, "ms"), (120.0, 1.0, "s"), (7200.0, 60.0, "min")):
        if seconds < limit:
            return f"{format_number(seconds / scale)} {unit}"
    return f"{format_number(seconds / 3600)} h"
