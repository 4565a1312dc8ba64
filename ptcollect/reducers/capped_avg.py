"""`capped_avg`: a robust mean that clips each rank's tensor to a multiple of the median norm."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import STEP
from ptcollect.codecs.sign import fold_rows
from ptcollect.foundation.value import positive
from ptcollect.reducers.all_gather import encode_and_gather
from ptcollect.reducers.all_to_all import mean_in_rank_order
from ptcollect.reducers.averaging import finish_mean, partial_scale
from ptcollect.reducers.reducer import reducer
from ptcollect.stages.comm.comm import Comm


def positive_cap(options: Mapping[str, Any], size: int | None) -> None:
    """Raise a ValueError unless the `times` option of `capped_avg` is a positive finite number."""
    positive("capped_avg(times)", options["times"])


@reducer(same_peers=True, averages="unweighted", check=positive_cap)
async def capped_avg(x: Tensor, comm: Comm, times: float = 1.0) -> Tensor:
    r"""Average over the ranks after clipping each rank's tensor to a multiple of the median norm.

    .. math:: y = \frac{1}{n} \sum_r x_r \min\Big(1, \frac{c}{\|x_r\|}\Big), \qquad c = t \cdot \text{median}_r \|x_r\|

    This bounds the influence of a rank whose values explode; a non-finite tensor counts as zero. A tensor with a wrong
    direction still contributes, up to the cap. `trimmed_mean` is stricter, but does not suit sparse codecs, with which
    ranks send different elements. Each rank gathers all tensors, as in `all_gather_avg`, and computes the same norms
    locally, so no reported norm is trusted. Norms are taken per leaf, or per bucket inside `bucketize`. An enclosing
    `error_feedback` does not feed back the clipped part.

    Args:
        times: t, the cap in units of the median norm; at an even world size, the lower median is used.
        axis: the mesh dim to reduce over, or a tuple of dims; ``None`` where the group has one dimension.

    Returns:
        A Pipeline whose result is bitwise identical on all ranks. Integers get a plain mean. It takes no weights.

    Raises:
        ValueError: `times` is not a positive finite number.

    Source: the public code that trained Covenant-72B (Lidin et al. 2026, arXiv:2603.08163) clips ranks this way.

    >>> import torch, ptcollect as pc
    >>> pc.simulate(
    ...     pc.capped_avg(), [torch.tensor([value]) for value in (3.0, 3.0, -1e9)]
    ... ).trees[0]
    tensor([1.])
    """
    packets = await encode_and_gather(x, comm)
    if not x.is_floating_point():
        return mean_in_rank_order(packets, comm)
    rows = [comm.decode(packets[rank]) for rank in range(comm.size)]
    norms = _measure_norms(rows)
    cap = times * sorted(norms)[(comm.size - 1) // 2]
    mean = torch.zeros_like(rows[0]) if cap < math.inf else torch.full_like(rows[0], torch.nan)
    for row, norm in zip(rows, norms, strict=True):
        if norm < math.inf:  # not add_(alpha=), which rounds once or twice depending on the CPU
            mean.add_(row * (partial_scale(comm.dtype, comm.size) * (cap / norm if norm > cap else 1.0)))
    return finish_mean(mean, comm.size)


def _measure_norms(rows: Sequence[Tensor]) -> list[float]:
    """Return the Euclidean norms of `rows`, or Inf for a non-finite row.

    The norms are bitwise identical on all devices, and take a single device-to-host copy.
    """
    if rows[0].is_meta or not rows[0].numel():
        return [1.0] * len(rows)
    squares = torch.cat([_sum_squares(row) for row in rows]).tolist()
    return [math.sqrt(square) if square < math.inf else math.inf for square in squares]


def _sum_squares(row: Tensor) -> Tensor:
    sums = [fold_rows(part.double().square().unsqueeze(0)).clone() for part in torch.split(row, STEP)]
    return fold_rows(torch.stack(sums, 1))
