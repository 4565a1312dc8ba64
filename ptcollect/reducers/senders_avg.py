"""`senders_avg`: average each element over only the ranks that sent a nonzero value for it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import add_at
from ptcollect.codecs.chunks import ChunkedTopK
from ptcollect.kernels.pool import allocate
from ptcollect.reducers.all_gather import encode_and_gather
from ptcollect.reducers.all_to_all import mean_in_rank_order
from ptcollect.reducers.averaging import partial_scale
from ptcollect.reducers.formulas import Formula, average_rows, encode_once
from ptcollect.reducers.reducer import reducer
from ptcollect.stages.comm.comm import Comm


def _average_senders(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    return (rows / rows.count_nonzero(0).clamp_(min=1)).sum(0) if rows.is_floating_point() else average_rows(rows)


_FORMULA = Formula(_average_senders, encode_once(_average_senders))


@reducer(same_peers=True, averages="unweighted", robust=False, pointwise=True, formula=_FORMULA)
async def senders_avg(x: Tensor, comm: Comm) -> Tensor:
    r"""Average each element over the ranks that sent a nonzero value for it; meant for sparse codecs.

    .. math:: y_i = \frac{\sum_r D(C(x_r))_i}{|\{r : D(C(x_r))_i \ne 0\}|}

    and 0 where no rank did. If ranks select different elements, the result is up to n times that of `all_gather_avg`,
    and its magnitude does not depend on n. Both send the same packets. Integer leaves are never sparsified, and are
    averaged over all ranks.

    Args:
        axis: the mesh dim to reduce over, or a tuple of dims; ``None`` where the group has one dimension.

    Returns:
        A Pipeline whose result is bitwise identical on all ranks. An enclosing `error_feedback` keeps each rank's
        unsent values, but the sum of the results does not equal that of the gradients.

    Source: Peng, Quesnelle and Kingma 2024, DeMo: decoupled momentum optimization, whose code averages this way.

    >>> import torch, ptcollect as pc
    >>> sync = pc.chain(pc.compress(pc.codecs.topk(1 / 3)), pc.senders_avg())
    >>> pc.simulate(
    ...     sync, [torch.tensor([4.0, 1.0, 0.0]), torch.tensor([1.0, 6.0, 0.0])]
    ... ).trees[0]
    tensor([4., 6., 0.])
    """
    packets = await encode_and_gather(x, comm)
    if not x.is_floating_point():
        return mean_in_rank_order(packets, comm)
    scale = partial_scale(comm.dtype, comm.size)
    if isinstance(comm.codec, ChunkedTopK) and x.is_cpu:  # few elements are sent, so work on those alone
        entries = [comm.codec.decode_sparse(packets[rank].data, len(x), x.dtype) for rank in range(comm.size)]
        indices, values = map(torch.cat, zip(*entries, strict=True))
        add_at(indices, values, x, 0.0, scale)
        count = allocate(len(x), x.dtype, x.device).index_fill_(0, indices, 0)
        senders = count.index_add_(0, indices, (values != 0).to(x.dtype)).index_select(0, indices)
        return x.index_copy_(0, indices, x.index_select(0, indices).div_(senders.clamp_(min=1).mul_(scale)))
    total, count = torch.zeros_like(x), torch.zeros_like(x)
    for rank in range(comm.size):
        sent = comm.decode(packets[rank])
        total.add_(sent, alpha=scale)
        count += sent != 0
    return total.div_(count.clamp_(min=1).mul_(scale))
