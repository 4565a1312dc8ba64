"""Exact top-k selection along rows, without reading a value on the host."""

from __future__ import annotations

import torch
from torch import Tensor

_MAX_SORTED = 1 << 18  # elements; a sort takes fewer launches, and about five times its input in temporaries


def select_largest(rows: Tensor, k: int) -> Tensor:
    """Return the ascending columns of the `k` largest magnitudes of each row. The first wins ties; NaN is largest."""
    if rows.is_cpu or rows.numel() <= _MAX_SORTED:
        columns = rows.abs().argsort(dim=1, descending=True, stable=True)[:, :k]
    else:
        columns = _select_by_threshold(rows, k)
    return columns.sort(1).values


def _select_by_threshold(rows: Tensor, k: int) -> Tensor:
    """Return the columns of each row's `k` largest magnitudes, using ``torch.topk``; the lowest index wins ties.

    ``torch.topk`` picks arbitrarily among elements that equal the k-th magnitude, so the first ones replace its picks.
    """
    keys = _compute_keys(rows).contiguous()
    if keys.numel() >= 1 << 31:
        keys = keys.long()
    largest, columns = keys.topk(k, dim=1, sorted=False)
    threshold = largest.amin(1, keepdim=True)
    is_tie = largest == threshold
    # One scan over all rows, because a scan along a few long rows leaves most of a GPU idle.
    tie_counts = keys.eq_(threshold).view(-1).cumsum_(0).view(rows.shape)
    earlier_ties = torch.nn.functional.pad(tie_counts[:-1, -1:], (0, 0, 1, 0))
    first_ties = torch.searchsorted(tie_counts, is_tie.cumsum(1, dtype=keys.dtype).add_(earlier_ties))
    return torch.where(is_tie, first_ties, columns)


def _compute_keys(rows: Tensor) -> Tensor:
    """Return new integer keys that sort like the magnitudes of `rows`; all NaNs share the largest key."""
    if not rows.is_floating_point():
        return rows.abs().long()
    if rows.dtype == torch.float64:
        return rows.view(torch.int64).bitwise_and(2**63 - 1).clamp_(max=0x7FF0_0000_0000_0001)
    return rows.float().view(torch.int32).bitwise_and(2**31 - 1).clamp_(max=0x7F80_0001)
