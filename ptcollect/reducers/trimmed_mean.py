"""Means without the outermost ranks, number by number: `trimmed_mean` and `median_avg`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from ptcollect.codecs.codec import BLOCK
from ptcollect.comm.comm import Comm
from ptcollect.comm.pieces import pointwise
from ptcollect.comm.requests import Packet
from ptcollect.profiling import trace_work
from ptcollect.reducers.all_gather import gathered
from ptcollect.reducers.averaging import finish_mean, partial_scale
from ptcollect.reducers.reducer import reducer
from ptcollect.value import whole_number


def leaves_some(options: Mapping[str, Any], size: int | None) -> None:
    """The check of `trimmed_mean`."""
    f = whole_number("trimmed_mean(f)", options["f"])
    if size is not None and 1 < size <= 2 * f:
        raise ValueError(f"trimmed_mean({f}) leaves out {2 * f} ranks at every number, and there are {size}")


@reducer(same_peers=True, averages=False, check=leaves_some)
@pointwise
async def trimmed_mean(x: Tensor, comm: Comm, f: int = 1) -> Tensor:
    r"""Mean over the ranks without the f largest and the f smallest, number by number: f ranks may send anything.

    .. math:: y = \frac{1}{n - 2f} \sum_{i=f}^{n-f-1} x_{(i)}, \qquad x_{(0)} \le x_{(1)} \le \dots \le x_{(n-1)}

    However far off f ranks are, the result lies between what the others sent. NaN counts as infinity, and is left out
    as well. Each rank gets the whole tensor of every other, as in `all_gather_avg`, and does the rest itself: no rank
    has to trust what another one made of it. A rank that sends different tensors to different peers is not found out.

    Args:
        f: how many ranks may be wrong; fewer than half of them.
        axis: name of the mesh dim to reduce over; ``None`` where the group has one dimension.

    Returns:
        A Pipeline; all ranks end with the same bits. It takes no weights, and no `error_feedback` around it: with
        sparse codecs most ranks send zeros, and those would win.

    Raises:
        ValueError: `f` is no whole number from 1; while running, if there are no more than 2 f ranks.

    Source: Yin et al. 2018, Byzantine-robust distributed learning: towards optimal statistical rates, definition 2.

    >>> import torch, ptcollect as pc
    >>> pc.simulate(
    ...     pc.trimmed_mean(1),
    ...     [torch.tensor([value]) for value in (1.0, 2.0, 4.0, -1e9)],
    ... ).trees[0]
    tensor([1.5000])
    """
    return mean_between(await gathered(x, comm), comm, f)


@reducer(same_peers=True, averages=False)
@pointwise
async def median_avg(x: Tensor, comm: Comm) -> Tensor:
    r"""Median over the ranks, number by number: fewer than half of the ranks may send anything.

    .. math:: y = \text{median}(x_0, \dots, x_{n-1})

    Of an even number of ranks the mean of the two in the middle. It is `trimmed_mean` with as many left out as can be,
    and all that is said there holds here. Where ranks are sound, a median tells less than a mean: about as much as two
    thirds of the ranks would.

    Args:
        axis: name of the mesh dim to reduce over; ``None`` where the group has one dimension.

    Returns:
        A Pipeline; all ranks end with the same bits.

    Source: Yin et al. 2018, Byzantine-robust distributed learning: towards optimal statistical rates, definition 1.

    >>> import torch, ptcollect as pc
    >>> pc.simulate(
    ...     pc.median_avg(), [torch.tensor([value]) for value in (1.0, 2.0, -1e9)]
    ... ).trees[0]
    tensor([1.])
    """
    return mean_between(await gathered(x, comm), comm, (comm.size - 1) // 2)


def mean_between(packets: Mapping[int, Packet], comm: Comm, drop: int) -> Tensor:
    """The mean over the ranks of each number without the `drop` largest and smallest."""
    rows = [comm.decode(packets[rank]) for rank in range(comm.size)]
    out = torch.empty_like(rows[0])
    kept = comm.size - 2 * drop
    scale = partial_scale(comm.dtype, kept)
    trace_work("copy", len(out) * (comm.size + drop * (2 * kept + 2 * drop - 1)))
    # In blocks that stay in cache, since each number is passed over many times.
    for place, *parts in zip(*(torch.split(row, BLOCK) for row in (out, *rows)), strict=True):
        total = place.zero_()
        for middle in _ordered(parts, drop)[drop : drop + kept]:
            total.add_(middle, alpha=scale if middle.is_floating_point() else 1)
    return finish_mean(out, kept)


def _ordered(rows: list[Tensor], outermost: int) -> list[Tensor]:
    """The numbers of `rows` sorted between the rows, as far as the `outermost` rows at either end.

    By comparing two rows at a time, which is vectorised; sorting along a dim takes ten times as long.
    """
    infinity = torch.inf
    rows = [
        row.nan_to_num(nan=infinity, posinf=infinity, neginf=-infinity) if row.is_floating_point() else row.clone()
        for row in rows
    ]
    spare = torch.empty_like(rows[0])

    def order(low: int) -> None:
        nonlocal spare
        one, other = rows[low : low + 2]
        torch.minimum(one, other, out=spare)
        torch.maximum(one, other, out=other)
        rows[low], spare = spare, one

    for done in range(outermost):
        last = len(rows) - 1 - done
        for low in range(done, last):  # carries the largest to the end
            order(low)
        for low in reversed(range(done, last - 1)):  # and the smallest to the beginning
            order(low)
    return rows
