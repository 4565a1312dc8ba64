"""Robust reducers that drop the extreme values of each element across ranks: `trimmed_mean` and `median_avg`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from ptcollect.codecs.codec import BLOCK
from ptcollect.foundation.profiling import trace_work
from ptcollect.foundation.value import whole_number
from ptcollect.reducers.all_gather import encode_and_gather
from ptcollect.reducers.averaging import finish_mean, partial_scale
from ptcollect.reducers.formulas import Formula, average_rows, encode_once
from ptcollect.reducers.reducer import reducer
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.requests import Packet


def leaves_some(options: Mapping[str, Any], size: int | None) -> None:
    """Raise a ValueError unless ``f`` is a positive integer and trimming 2f of `size` ranks leaves at least one."""
    f = whole_number("trimmed_mean(f)", options["f"])
    if size is not None and 1 < size <= 2 * f:
        raise ValueError(
            f"trimmed_mean({f}) discards the {f} largest and {f} smallest values of each element, so it needs more "
            f"than {2 * f} ranks, got {size}; lower f or use more ranks"
        )


def _trim(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    count = options.get("f", (len(rows) - 1) // 2)
    ordered = rows.nan_to_num(torch.inf, torch.inf, -torch.inf).sort(0).values
    return average_rows(ordered[count : len(rows) - count])


_FORMULA = Formula(_trim, encode_once(_trim))


@reducer(same_peers=True, averages=False, check=leaves_some, pointwise=True, formula=_FORMULA)
async def trimmed_mean(x: Tensor, comm: Comm, f: int = 1) -> Tensor:
    r"""Average each element without its f largest and f smallest values, which tolerates f Byzantine ranks.

    .. math:: y = \frac{1}{n - 2f} \sum_{i=f}^{n-f-1} x_{(i)}, \qquad x_{(0)} \le x_{(1)} \le \dots \le x_{(n-1)}

    Whatever f ranks send, the result is within the range of the other ranks' values. NaN counts as Inf and is trimmed
    too. Each rank gathers all tensors, as in `all_gather_avg`, and computes the result locally, so it trusts no other
    rank's aggregate. A rank that sends different tensors to different peers is not detected.

    Args:
        f: the number of faulty ranks to tolerate; less than half the world size.
        axis: the mesh dim to reduce over, or a tuple of dims; ``None`` where the group has one dimension.

    Returns:
        A Pipeline whose result is bitwise identical on all ranks. It supports neither weights nor `error_feedback`:
        with a sparse codec most ranks send zeros, and the nonzero values would be trimmed.

    Raises:
        ValueError: `f` is not a positive integer; at run time, if there are at most 2f ranks.

    Source: Yin et al. 2018, Byzantine-robust distributed learning: towards optimal statistical rates, definition 2.

    >>> import torch, ptcollect as pc
    >>> pc.simulate(
    ...     pc.trimmed_mean(1),
    ...     [torch.tensor([value]) for value in (1.0, 2.0, 4.0, -1e9)],
    ... ).trees[0]
    tensor([1.5000])
    """
    return compute_trimmed_mean(await encode_and_gather(x, comm), comm, f)


@reducer(same_peers=True, averages=False, pointwise=True, formula=_FORMULA)
async def median_avg(x: Tensor, comm: Comm) -> Tensor:
    r"""Take the elementwise median over the ranks, which tolerates any minority of Byzantine ranks.

    .. math:: y = \text{median}(x_0, \dots, x_{n-1})

    At an even world size, the result is the mean of the two middle values. This is `trimmed_mean` with the largest
    possible f, and has the same limits. Without faulty ranks, the median is noisier than the mean: about as noisy as
    the mean over two thirds of the ranks.

    Args:
        axis: the mesh dim to reduce over, or a tuple of dims; ``None`` where the group has one dimension.

    Returns:
        A Pipeline whose result is bitwise identical on all ranks.

    Source: Yin et al. 2018, Byzantine-robust distributed learning: towards optimal statistical rates, definition 1.

    >>> import torch, ptcollect as pc
    >>> pc.simulate(
    ...     pc.median_avg(), [torch.tensor([value]) for value in (1.0, 2.0, -1e9)]
    ... ).trees[0]
    tensor([1.])
    """
    return compute_trimmed_mean(await encode_and_gather(x, comm), comm, (comm.size - 1) // 2)


@reducer(same_peers=True, averages=False, pointwise=True)
async def lower_median(x: Tensor, comm: Comm) -> Tensor:
    """Take the elementwise median, or the lower of the two middle values, so that a mask gets no fractions."""
    packets = await encode_and_gather(x, comm)
    rows = torch.stack([comm.decode(packets[rank]) for rank in range(comm.size)])
    return rows.sort(0).values[(comm.size - 1) // 2]  # NaN is sorted last


def compute_trimmed_mean(packets: Mapping[int, Packet], comm: Comm, drop: int) -> Tensor:
    """Return the elementwise mean of the ranks' packets, without the `drop` largest and `drop` smallest values."""
    rows = [comm.decode(packets[rank]) for rank in range(comm.size)]
    out = torch.empty_like(rows[0])
    count = comm.size - 2 * drop
    scale = partial_scale(comm.dtype, count)
    trace_work("copy", len(out) * (comm.size + drop * (2 * count + 2 * drop - 1)))
    # Work in blocks that stay in cache, because each element is read many times.
    for place, *parts in zip(*(torch.split(row, BLOCK) for row in (out, *rows)), strict=True):
        total = place.zero_()
        for middle in _sort_extremes(parts, drop)[drop : drop + count]:
            total.add_(middle, alpha=scale if middle.is_floating_point() else 1)
    return finish_mean(out, count)


def _sort_extremes(rows: list[Tensor], outermost: int) -> list[Tensor]:
    """Partially sort `rows` elementwise, so that the `outermost` rows at each end hold the extreme values.

    It compares two rows at a time, which is vectorized; sorting along a dim takes ten times as long.
    """
    rows = [row.nan_to_num(nan=torch.inf, posinf=torch.inf, neginf=-torch.inf) for row in rows]  # copies integers too
    spare = torch.empty_like(rows[0])

    def sort_pair(low: int) -> None:
        nonlocal spare
        one, other = rows[low : low + 2]
        torch.minimum(one, other, out=spare)
        torch.maximum(one, other, out=other)
        rows[low], spare = spare, one

    for done in range(outermost):
        last = len(rows) - 1 - done
        for low in range(done, last):  # carries the largest to the end
            sort_pair(low)
        for low in reversed(range(done, last - 1)):  # and the smallest to the beginning
            sort_pair(low)
    return rows
