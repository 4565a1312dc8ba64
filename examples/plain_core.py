"""The library's four central functions in plain torch: `bucketize`, `compress`, `ring_reduce` and `all_to_all_avg`.

They average float32 gradients in one bucket, on two or more ranks. `main` checks that ptcollect's stages of the same
names give bitwise identical results. With numbered names, the ring can round differently, because ptcollect sorts
"layer2" before "layer10".

Run it with `python examples/plain_core.py`, or on more ranks: `torchrun --nproc-per-node 4 examples/plain_core.py`.
"""

import os
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

import ptcollect as pc

Grads = dict[str, Tensor]
ByRank = dict[int, Tensor]
Reducer = Callable[..., Tensor]


def exchange(send: ByRank, like: ByRank, wire: torch.dtype) -> ByRank:
    """Send tensors as `wire`, and receive tensors with the shapes of `like`."""
    received = {p: torch.empty_like(x, dtype=wire) for p, x in like.items()}
    ops = [dist.P2POp(dist.irecv, x, p) for p, x in received.items()]
    ops += [dist.P2POp(dist.isend, x.to(wire), p) for p, x in send.items()]
    for work in dist.batch_isend_irecv(ops):
        work.wait()
    return received


def ring_reduce(x: Tensor, wire: torch.dtype = torch.float32) -> Tensor:
    n, rank = dist.get_world_size(), dist.get_rank()
    chunks, left, right = list(x.tensor_split(n)), (rank - 1) % n, (rank + 1) % n
    for i in range(rank, rank - n + 1, -1):  # reduce-scatter; indices wrap around
        received = exchange({right: chunks[i]}, {left: chunks[i - 1]}, wire)
        chunks[i - 1] = chunks[i - 1] + received[left]
    chunks[right] = (chunks[right] / n).to(wire)  # round as the peers will see it
    for i in range(right, right - n + 1, -1):  # all-gather
        received = exchange({right: chunks[i]}, {left: chunks[i - 1]}, wire)
        chunks[i - 1] = received[left]
    return torch.cat(chunks).float()


def all_to_all_avg(x: Tensor, wire: torch.dtype = torch.float32) -> Tensor:
    n, rank = dist.get_world_size(), dist.get_rank()
    others = dict(enumerate(x.tensor_split(n)))  # rank p averages chunk p
    own = others.pop(rank).to(wire)
    terms = exchange(others, dict.fromkeys(others, own), wire) | {rank: own}
    mean = (sum((terms[p] for p in range(1, n)), terms[0].float()) / n).to(wire)
    means = exchange(dict.fromkeys(others, mean), others, wire) | {rank: mean}
    return torch.cat([means[p] for p in range(n)]).float()


def compress(wire: torch.dtype, reduce: Reducer) -> Reducer:
    return partial(reduce, wire=wire)  # only the reducer has the partial sums


def bucketize(reduce: Reducer) -> Callable[[Grads], Grads]:
    def pipeline(grads: Grads) -> Grads:
        names = sorted(grads, reverse=True)  # the same order on all ranks
        flat = reduce(torch.cat([grads[name].flatten() for name in names]))
        sizes = [grads[name].numel() for name in names]
        parts = dict(zip(names, flat.split(sizes), strict=True))
        return {name: parts[name].view_as(grads[name]) for name in grads}

    return pipeline


def main() -> None:
    """Compare both reducers with the library's, on gradients that differ between the ranks."""
    rank = dist.get_rank()
    torch.manual_seed(rank)
    grads = {"weight": torch.randn(37, 11), "bias": torch.randn(38)}
    for reduce, stage in ((ring_reduce, pc.ring_reduce()), (all_to_all_avg, pc.all_to_all_avg())):
        plain = bucketize(compress(torch.bfloat16, reduce))
        library = pc.chain(pc.bucketize(), pc.compress("bf16"), stage)
        torch.testing.assert_close(library(grads), plain(grads), rtol=0, atol=0)
        if rank == 0:
            print(f"{library} equals plain torch on {dist.get_world_size()} ranks")


if __name__ == "__main__":
    if "RANK" in os.environ:  # started by torchrun
        dist.init_process_group("gloo")
        main()
        dist.destroy_process_group()
    else:
        pc.spmd(main, ranks=3, timeout=None)()
