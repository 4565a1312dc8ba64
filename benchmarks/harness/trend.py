"""Trend estimates for leak detection: the slope of memory with a confidence interval, and early and late medians."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from statistics import median

BLOCKS = 20
STUDENT = {1: 12.7, 2: 4.3, 3: 3.2, 4: 2.8, 5: 2.6, 6: 2.4, 7: 2.4, 8: 2.3, 9: 2.3, 10: 2.2, 11: 2.2, 12: 2.2}
"""The 97.5 % quantiles of Student's t by degrees of freedom; beyond 12 they are 2.1 to 2.2."""


def slope(seconds: Sequence[float], memory: Sequence[float]) -> dict[str, float]:
    """Return the memory growth in MB/hour over the last two thirds of the samples, with a 95 % confidence interval.

    The line is a least-squares fit to the means of up to 20 blocks. Neighboring samples are correlated, so fitting them
    individually would understate the uncertainty. The interval uses Student's t and the residuals of the block means.
    """
    begin = len(seconds) // 3
    x, y = list(seconds[begin:]), [value / 1e6 for value in memory[begin:]]
    blocks = max(3, min(BLOCKS, len(x) // 5))
    bounds = [len(x) * i // blocks for i in range(blocks + 1)]
    means = [(sum(x[a:b]) / (b - a), sum(y[a:b]) / (b - a)) for a, b in itertools.pairwise(bounds) if b > a]
    n = len(means)
    mean_x, mean_y = sum(a for a, _ in means) / n, sum(b for _, b in means) / n
    spread = sum((a - mean_x) ** 2 for a, _ in means)
    if n < 3 or spread == 0:
        return {"mb_per_hour": math.nan, "low": math.nan, "high": math.nan}
    rise = sum((a - mean_x) * (b - mean_y) for a, b in means) / spread
    rest = sum((b - mean_y - rise * (a - mean_x)) ** 2 for a, b in means)
    half = STUDENT.get(n - 2, 2.1) * math.sqrt(rest / (n - 2) / spread)
    return {"mb_per_hour": rise * 3600, "low": (rise - half) * 3600, "high": (rise + half) * 3600}


def growth(ranks: Sequence[Sequence[float]]) -> dict[str, float]:
    """Return the early and late resource usage of the rank whose usage grew most.

    The early value is the median of the samples from 10 % to 20 % of the run; the late value is that of the last 10 %.
    """
    medians = []
    for values in ranks:
        tenth = max(1, len(values) // 10)
        medians.append((median(values[tenth : 2 * tenth] or values), median(values[-tenth:])))
    first, last = max(medians, key=lambda pair: pair[1] - pair[0])
    return {"first": first, "last": last}
