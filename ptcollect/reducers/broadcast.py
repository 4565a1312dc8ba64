"""Broadcast along a binomial tree: the set of ranks that have the tensor doubles each round."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from ptcollect.reducers.all_to_all import average_at_root
from ptcollect.reducers.reducer import existing_root, reducer
from ptcollect.stages.comm.comm import Comm


def _copy_root(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    return rows[int(options["root"])].clone()


def _sum_rows_at_root(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    return torch.zeros_like(rows).select_scatter(rows.sum(0), 0, options["root"])


@reducer(consensus=False, averages=False, formula=_sum_rows_at_root)
async def sum_at_root(x: Tensor, comm: Comm, root: int = 0) -> Tensor:
    """Return the sum of all ranks' tensors on `root`, and zeros on the other ranks.

    This is the transpose of `broadcast`, and serves as its backward pass.
    """
    mean = await average_at_root(x, comm, root)
    return mean.mul_(comm.size) if comm.rank == root else mean.zero_()


@reducer(averages=False, copies=True, check=existing_root, pointwise=True, transpose=sum_at_root, formula=_copy_root)
async def broadcast(x: Tensor, comm: Comm, root: int = 0) -> Tensor:
    r"""Copy the tensor of `root` to every rank, in ceil(log2 n) rounds.

    .. math:: y_r = D(C(x_\text{root}))

    The root encodes once, the packet is forwarded unchanged, and every rank decodes it, including the root.

    Args:
        root: group rank whose tensor all ranks get, 0 by default.
        axis: name of the mesh dim to work along; ``None`` where the group has one dimension.

    Returns:
        A Pipeline whose result is bitwise identical on all ranks.

    Raises:
        ValueError: `root` is not a rank of the group.

    >>> import torch, ptcollect as pc
    >>> run = pc.simulate(
    ...     pc.broadcast(root=2),
    ...     [torch.tensor([0.0]), torch.tensor([1.0]), torch.tensor([2.0])],
    ... )
    >>> run.trees, run.messages
    ([tensor([2.]), tensor([2.]), tensor([2.])], [0, 0, 2])
    """
    n = comm.size
    place = (comm.rank - root) % n  # distance from the root around the ranks
    packet = comm.encode(x) if place == 0 else None
    reach = 1  # places below this have the packet
    while reach < n:
        to, source = place + reach, place - reach
        send = {(to + root) % n: packet} if packet is not None and to < n else {}
        receive = {(source + root) % n: x.numel()} if 0 <= source < reach else {}
        received = await comm.exchange(send=send, recv=receive)
        packet = next(iter(received.values()), packet)
        reach *= 2
    assert packet is not None  # noqa: S101  (every place is reached)
    comm.accumulate(packet, x, keep=0.0)
    return x
