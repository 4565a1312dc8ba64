"""`capped_avg`: a mean in which no rank counts for more than most ranks do."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import STEP
from ptcollect.codecs.sign import fold_rows
from ptcollect.comm.comm import Comm
from ptcollect.reducers.all_gather import gathered
from ptcollect.reducers.all_to_all import mean_in_rank_order
from ptcollect.reducers.averaging import finish_mean, partial_scale
from ptcollect.reducers.reducer import reducer
from ptcollect.value import positive


def positive_cap(options: Mapping[str, Any], size: int | None) -> None:
    """The check of `capped_avg`."""
    positive("capped_avg(times)", options["times"])


@reducer(same_peers=True, averages="unweighted", check=positive_cap)
async def capped_avg(x: Tensor, comm: Comm, times: float = 1.0) -> Tensor:
    r"""Mean over the ranks after each one's tensor is scaled down to the median of their norms.

    .. math:: y = \frac{1}{n} \sum_r x_r \min\Big(1, \frac{c}{\|x_r\|}\Big), \qquad c = t \cdot \text{median}_r \|x_r\|

    So a rank whose numbers exploded pulls no harder than others; one that is not finite counts as zero. What points the
    wrong way still does, with that length: `trimmed_mean` is stricter, and asks for ranks that send the same places,
    which sparse codecs do not. Each rank hears all others, as in `all_gather_avg`, and finds the norms by itself: all
    agree on them, and none has to be trusted with its own. The norm is of what travels together, a leaf or a bucket.
    `error_feedback` around it does not feed back what the cap took away.

    Args:
        times: t, the cap in units of the median norm; of an even number of ranks the lower one in the middle counts.
        axis: name of the mesh dim to reduce over; ``None`` where the group has one dimension.

    Returns:
        A Pipeline; all ranks end with the same bits. Leaves of integers get their plain mean. It takes no weights.

    Raises:
        ValueError: `times` is not a positive finite number.

    Source: the public code that trained Covenant-72B (Lidin et al. 2026, arXiv:2603.08163) scales ranks down so.

    >>> import torch, ptcollect as pc
    >>> pc.simulate(
    ...     pc.capped_avg(), [torch.tensor([value]) for value in (3.0, 3.0, -1e9)]
    ... ).trees[0]
    tensor([1.])
    """
    packets = await gathered(x, comm)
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
    """Return the Euclidean norms, with the same bits on any device and one host read; infinite for NaN as well."""
    if rows[0].is_meta or not rows[0].numel():
        return [1.0] * len(rows)
    squares = torch.cat([_sum_squares(row) for row in rows]).tolist()
    return [math.sqrt(square) if square < math.inf else math.inf for square in squares]


def _sum_squares(row: Tensor) -> Tensor:
    sums = [fold_rows(part.double().square().unsqueeze(0)).clone() for part in torch.split(row, STEP)]
    return fold_rows(torch.stack(sums, 1))
