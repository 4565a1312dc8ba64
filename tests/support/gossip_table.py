"""Shared inputs and pipelines for the tests of gossip and parameter averaging."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

import ptcollect as pc
from tests.support.codec_table import same_data

C = pc.codecs
NAMES = tuple(pc.topologies.Topology.known)
"""Every topology that has a name."""


def tree(rank: int, *, dtype: torch.dtype = torch.float32, seed: str = "") -> dict[str, Any]:
    """Return a dict of random tensors of several shapes, seeded by `rank` and `seed`."""
    generator = torch.Generator().manual_seed(zlib.crc32(f"{seed}/{rank}".encode()))

    def new(*shape: int) -> Tensor:
        return torch.randn(shape, generator=generator, dtype=torch.float64).to(dtype)

    return {"w": new(7, 5), "b": new(6), "scalar": new(), "t": new(3, 4).T}


def mixed_tree(rank: int) -> dict[str, Any]:
    numbers = tree(rank)
    more = {
        "half": numbers["b"].bfloat16(),
        "double": numbers["w"].double(),
        "complex": torch.complex(*numbers["w"][:2]),
    }
    return {**numbers, **more, "count": torch.tensor([3 * rank, rank]), "none": None, "empty": torch.zeros(0, 4)}


def same_states(one: Sequence[Any], other: Sequence[Any]) -> bool:
    return same_data(list(one), list(other))


def pipelines(n: int) -> dict[str, pc.Pipeline]:
    """Return gossip and push-sum pipelines by name, which cover every topology on `n` ranks and several codecs."""
    even = torch.full((n, n), 0.5 / (n - 1)).fill_diagonal_(0.5)
    around = [(rank, (rank + 1) % n) for rank in range(n)]
    found = {name: pc.chain(pc.bucketize(100), pc.gossip_avg(name)) for name in NAMES}
    found |= {
        "base_k(3)": pc.gossip_avg(pc.topologies.base_k(3)),
        "matrix": pc.gossip_avg(even),
        "graph": pc.gossip_avg(pc.topologies.graph([(0, rank) for rank in range(1, n)])),
        "push along a circle and across": pc.push_sum(pc.topologies.digraph([*around, (0, n - 1)])),
        "push": pc.chain(pc.bucketize(100), pc.compress("int8"), pc.push_sum()),
        "int8": pc.chain(pc.bucketize(), pc.compress("int8"), pc.gossip_avg("torus")),
        "random": pc.chain(pc.compress(C.randk(0.3)), pc.gossip_avg("random_matching")),
        "choco": pc.chain(
            pc.error_feedback(), pc.bucketize(), pc.compress(C.topk(0.3)), pc.gossip_avg("ring", step_size=0.4)
        ),
    }
    return found
