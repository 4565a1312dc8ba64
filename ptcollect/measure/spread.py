"""Summary statistics of repeated measurements."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median


@dataclass(frozen=True)
class Spread:
    """The median, minimum and maximum of repeated measurements, with the raw samples.

    >>> spread_of([3.0, 1.0, 2.0])
    Spread(median=2.0, lowest=1.0, highest=3.0, samples=[3.0, 1.0, 2.0])
    """

    median: float
    lowest: float
    highest: float
    samples: list[float]


def spread_of(samples: Sequence[float]) -> Spread | None:
    """Return the median, minimum and maximum of `samples`, or None if there are no samples."""
    return Spread(median(samples), min(samples), max(samples), list(samples)) if samples else None


def ratios(ours: Sequence[float], theirs: Sequence[float]) -> Spread | None:
    """Summarize the ratios ``ours[i] / theirs[i]``. Pairing by repetition cancels slowdowns that affect both."""
    return spread_of([one / other for one, other in zip(ours, theirs, strict=True)])
