"""All-gather mean: every rank sends its whole tensor to all other ranks, and averages the tensors locally."""

from __future__ import annotations

from torch import Tensor

from ptcollect.reducers.all_to_all import mean_in_rank_order
from ptcollect.reducers.formulas import Formula, average_in_order, combine_rows, encode_once
from ptcollect.reducers.reducer import reducer
from ptcollect.stages.comm.chunk import Chunk, keep_whole, on_chunks
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.requests import Packet

GATHERED_MEAN = Formula(combine_rows, encode_once(lambda rows, options: average_in_order(rows)))


@reducer(same_peers=True, transpose="self", formula=GATHERED_MEAN)
@on_chunks(keep_whole)
async def all_gather_avg(chunks: list[Chunk], comm: Comm) -> None:
    r"""Average over the ranks by gathering every rank's tensor, in one round; each input is encoded exactly once.

    .. math:: y = \frac{1}{n} \sum_{r=0}^{n-1} D(C(x_r))

    where C encodes and D decodes. Nothing is re-encoded, which suits aggressive codecs. However, each rank sends n-1
    whole packets, so with b bits per element it sends less than a float32 ring only below 64/b ranks. The sum is taken
    in rank order, so its rounding does not depend on bucketing.

    Args:
        axis: the mesh dim to reduce over, or a tuple of dims; ``None`` where the group has one dimension.

    Returns:
        A Pipeline whose result is bitwise identical on all ranks.

    >>> import torch, ptcollect as pc
    >>> run = pc.simulate(
    ...     pc.all_gather_avg(), [torch.tensor([1.0, 10.0]), torch.tensor([3.0, 30.0])]
    ... )
    >>> run.trees[0], run.bytes, run.rounds
    (tensor([ 2., 20.]), [8, 8], [1, 1])
    """
    (x,) = chunks
    packets = await _gather_packets(x.hop(), comm)
    x.store_computed(lambda out: mean_in_rank_order(packets, comm, out), packets[comm.rank])


async def encode_and_gather(x: Tensor, comm: Comm) -> dict[int, Packet]:
    """Encode `x` and all-gather it. Return the packets of all ranks, including this one, keyed by rank."""
    return await _gather_packets(comm.encode(x), comm)


async def _gather_packets(packet: Packet, comm: Comm) -> dict[int, Packet]:
    others = [peer for peer in range(comm.size) if peer != comm.rank]
    received = await comm.exchange(send=dict.fromkeys(others, packet), recv=dict.fromkeys(others, packet.numel))
    return {**received, comm.rank: packet}
