"""The table of laws and the table of training setups on a GPU: on one rank, and on 2 and 4 that share it.

`make test-gpu` runs them. `make test-gpu ON=cpu` runs the same on a CPU, for whoever changes them without a GPU.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable
from typing import Any

import optree
import pytest
import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from tests.adapters import test_setups
from tests.support import oracle
from tests.support.ranks import on_ranks
from tests.support.tables import PIPELINES, STATEFUL, make
from tests.support.ways_to_synchronise import Plain

DEVICE = os.environ.get("GPU_TESTS_ON", "cuda")
os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # the other way to look begins CUDA, which no fork survives
if DEVICE == "cuda" and not torch.cuda.is_available():
    pytest.skip("there is no GPU here", allow_module_level=True)


def begin(rank: int, n: int) -> None:
    """A world with NCCL; it refuses ranks on one GPU unless they say that they are on different hosts."""
    os.environ["NCCL_HOSTID"] = f"host {rank}"
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    store = dist.PrefixStore("gpu", dist.distributed_c10d._get_default_store())
    dist.barrier()  # all have connected
    dist.destroy_process_group()
    backend = "cpu:gloo,cuda:nccl" if DEVICE == "cuda" else "gloo"
    dist.init_process_group(backend, store=store, rank=rank, world_size=n)


def there(tree: Any) -> Any:
    return optree.tree_map(lambda leaf: leaf.to(DEVICE), tree, namespace="ptcollect")


@on_ranks(1, 2, 4)
def test_the_table_of_laws(rank: int, n: int):
    begin(rank, n)
    wrong = []
    for row in PIPELINES + STATEFUL:
        for tree in ("mixed", "strided", "complex"):
            if row.ranks > n or row.mesh:
                continue
            own = [make(tree, each) for each in range(n)]
            trees = [there(each) for each in own]
            got, _ = row.pipeline.update(trees[rank], row.begin(trees)[rank])
            simulated = row.simulate(trees, row.begin(trees)).trees[rank]
            expected = oracle.expected(row.steps, own)[rank]
            leaves = zip(
                oracle.leaves(got), oracle.leaves(simulated), oracle.leaves(trees[rank]), expected, strict=True
            )
            for i, (leaf, same, before, right) in enumerate(leaves):
                if leaf is None:
                    continue
                bits = "all_reduce" in row.id or torch.equal(leaf, same)
                was, now = ((each.device, each.dtype, oracle.strides(each)) for each in (before, leaf))
                if not bits or was != now or oracle.complaint(leaf.cpu(), right):
                    wrong.append(f"{row.id} on {tree!r}, leaf {i}: {leaf}, simulated {same}, expected {right}")
    assert not wrong, f"{len(wrong)} leaves, the first ones:\n" + "\n".join(wrong[:5])


@on_ranks(2, 4, row=test_setups.ROWS, sync=test_setups.SYNCS)
def test_the_table_of_setups(rank: int, n: int, row: Callable[[Plain], nn.Module], sync: str):
    begin(rank, n)
    test_setups.DEVICE = DEVICE
    try:
        test_setups.test_every_way_trains_as_plain_ddp(rank, n, row, sync)
    finally:
        test_setups.DEVICE = "cpu"


@on_ranks(1, 2)
def test_a_stream_of_ones_own(rank: int, n: int):
    begin(rank, n)
    mean = pc.chain(pc.bucketize(), pc.ring_reduce())
    for thread in ("the caller's", "its own"):
        with torch.Stream(DEVICE) if DEVICE == "cuda" else torch.no_grad():
            x = torch.randn(*((4000, 4000) if DEVICE == "cuda" else (4, 4)), device=DEVICE)
            for _ in range(20):  # keeps the stream busy, so that whoever does not wait for it reads too early
                x = (x @ x).clamp(-1, 1)
            tree = {"w": x.mul(0).add(rank)}
            out = mean(tree) if thread == "the caller's" else mean.start(tree).wait()[0]
            assert bool((out["w"] == (n - 1) / 2).all()), thread


@on_ranks(2)
def test_ddp_that_was_built_in_another_stream(rank: int, n: int):
    # As Lightning does; gradients are then accumulated in that stream. Batch norm talks to the others within backward.
    begin(rank, n)
    torch.manual_seed(0)
    model = nn.Sequential(*[nn.Linear(1000, 1000) for _ in range(8)], nn.BatchNorm1d(1000))
    found = []
    for hooked in (False, True):
        own = copy.deepcopy(model)
        if DEVICE == "cuda":
            own = nn.SyncBatchNorm.convert_sync_batchnorm(own)
        with torch.Stream(DEVICE) if DEVICE == "cuda" else torch.no_grad():
            ddp = nn.parallel.DistributedDataParallel(own.to(DEVICE))
        if hooked:
            ddp.register_comm_hook(None, pc.as_ddp_hook(pc.chain(pc.bucketize("4MiB"), pc.ring_reduce()), ddp))
        optimiser = torch.optim.SGD(ddp.parameters(), lr=0.1)
        x = torch.randn(16, 1000, generator=torch.Generator().manual_seed(rank)).to(DEVICE)
        for _ in range(5):
            optimiser.zero_grad()
            ddp(x).square().mean().backward()
            optimiser.step()
        found.append([p.detach().cpu() for p in ddp.parameters()])
    for plain, ours in zip(*found, strict=True):
        torch.testing.assert_close(ours, plain, rtol=1e-4, atol=1e-5)
