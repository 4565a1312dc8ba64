"""Express a gossip step as a mixing matrix, to compute its result under `vmap` and its transpose for autograd."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.caches import cache_by_size
from ptcollect.foundation.value import call_cached
from ptcollect.reducers.formulas import Formula, send_and_record
from ptcollect.stages.comm.comm import Comm
from ptcollect.topologies import read
from ptcollect.topologies.topology import Neighbours, Topology


@dataclass(frozen=True, repr=False)
class transposed(Topology):
    """A topology with every edge reversed, whose mixing matrix is the transpose."""

    topology: Topology

    def period(self, n: int) -> int | None:
        return self.topology.period(n)

    def neighbours(self, n: int, step: int, rank: int) -> Neighbours:
        weights, receivers = self.topology.neighbours(n, step, rank)
        column = {peer: self.topology.neighbours(n, step, peer).weights[rank] for peer in receivers}
        return Neighbours({rank: weights.get(rank, 0.0), **column}, tuple(peer for peer in weights if peer != rank))


def _mix(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    if not rows.is_floating_point():
        return _mix(rows.double(), options).round_()
    senders, offsets, weights = (each.to(rows.device) for each in _find_edges(options, len(rows)))
    # A sparse product in one pass. A dense one costs n times as much, and 0 times NaN would reach every rank.
    return torch.nn.functional.embedding_bag(
        senders, rows.contiguous(), offsets, mode="sum", per_sample_weights=weights.to(rows.dtype)
    )


def _find_isolated_ranks(options: Mapping[str, Any], ranks: int) -> Tensor:
    """Return the ranks that neither send nor receive in this step of gossip."""
    senders, offsets, _ = _find_edges(options, ranks)
    edges = senders.bincount() + offsets.diff(append=offsets.new_full((1,), len(senders)))
    return (edges == 2).nonzero().flatten()  # every rank has an edge to itself, which is counted at both ends


def _find_edges(options: Mapping[str, Any], ranks: int) -> tuple[Tensor, Tensor, Tensor]:
    topology = options["topology"]
    period = topology.period(ranks)
    step = options["step"] % period if period else options["step"]
    return call_cached(_list_edges, topology, ranks, step, options.get("step_size", 1.0))


@cache_by_size(lambda edges, *_: sum(tensor.nbytes for tensor in edges))
def _list_edges(topology: Topology, ranks: int, step: int, step_size: float) -> tuple[Tensor, Tensor, Tensor]:
    """Return the mixing matrix in compressed sparse rows: senders, the offset of each row, and weights."""
    original = topology.topology if isinstance(topology, transposed) else topology
    rows = [{rank: 1 - step_size} for rank in range(ranks)]
    for rank in range(ranks):
        for peer, weight in original.neighbours(ranks, step, rank).weights.items():
            target, source = (rank, peer) if original is topology else (peer, rank)
            rows[target][source] = rows[target].get(source, 0.0) + step_size * weight
    senders = torch.tensor([peer for row in rows for peer in row], device="cpu")
    offsets = torch.tensor([0, *itertools.accumulate(map(len, rows[:-1]))], device="cpu")
    weights = torch.tensor([weight for row in rows for weight in row.values()], dtype=torch.float64, device="cpu")
    return senders, offsets, weights


def _mix_encoded(rows: Tensor, comm: Comm, options: Mapping[str, Any]) -> Tensor:
    isolated = _find_isolated_ranks(options, comm.size).to(rows.device)
    unsent = rows[isolated]  # a rank without neighbours encodes nothing
    result = _mix(send_and_record(rows, comm), options).add_(rows)
    result[isolated], rows[isolated] = unsent, 0
    return result


MIXING: dict[str, Any] = {"consensus": False, "convert": {"topology": read}, "formula": Formula(_mix, _mix_encoded)}
"""The declarations of a reducer that takes one step with the mixing matrix of its option ``topology``."""
