"""JAX's `lax.ppermute` and `lax.all_to_all` as custom reducers, to import or copy.

They work with `compress`, `start`, `pc.vmap` and derivatives.
"""

import torch

import ptcollect as pc


def ppermute_back(shift=1, axis=None):
    return ppermute(shift=-shift, axis=axis)


@pc.reducer(consensus=False, averages=False, pointwise=True, transpose=ppermute_back)
async def ppermute(x, comm, shift=1):
    """Send `x` to the rank that is `shift` places further around the ring."""
    target, source = (comm.rank + shift) % comm.size, (comm.rank - shift) % comm.size
    packets = await comm.exchange(send={target: comm.encode(x)}, recv={source: len(x)})
    return comm.decode(packets[source])


@pc.reducer(consensus=False, averages=False, transpose="self")
async def all_to_all(x, comm):
    """Send block i of dim 0 to rank i, so that dim must be a multiple of the world size.

    Do not use it with `bucketize`, which would move the blocks' boundaries.
    """
    blocks = [comm.encode(block).data for block in x.chunk(comm.size)]
    received = (await comm.all_to_all(torch.cat(blocks))).chunk(comm.size)
    width = len(x) // comm.size
    return torch.cat([comm.decode(pc.Packet(data, width)) for data in received])
