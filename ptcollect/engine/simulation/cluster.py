"""`Cluster`: the node layout and backend of virtual ranks, which real ranks would detect at run time."""

from __future__ import annotations

import itertools
import math
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, Literal, TypeAlias

import optree
from torch import Tensor

from ptcollect.engine.call.endpoint import Endpoint
from ptcollect.engine.simulation.link import Link
from ptcollect.engine.simulation.network import members
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.value import whole_number
from ptcollect.stages.comm.context import Axis
from ptcollect.stages.comm.nodes import Nodes
from ptcollect.stages.pipeline import Pipeline

Backend: TypeAlias = Literal["gloo", "nccl"]


class Cluster:
    """The mesh shape, node layout and backend of a simulated cluster.

    `nodes` and `backend` are as in `simulate`. `caller` is the function name to show in error messages.
    """

    def __init__(
        self,
        caller: str,
        pipeline: Pipeline,
        shape: Mapping[Any, int],
        nodes: int | Sequence[Hashable] | None,
        backend: Backend,
        link: Link | None,
    ) -> None:
        if backend not in ("gloo", "nccl"):
            raise ValueError(f'{caller}(backend=...): expected "gloo" or "nccl", got {backend!r}')
        self.shape, self.backend, self.size = shape, backend, math.prod(shape.values())
        self.in_stream = backend == "nccl" and not pipeline.prefetches
        """Whether collectives are native calls in a stream. Delayed rounds go through the host on any backend."""
        self.labels = _read_labels(caller, nodes, link, self.size)
        """The node of each rank."""
        self._nodes: dict[Sequence[int], Nodes] = {}

    def make_endpoint(self, rank: int, name: str, tree: Any) -> Endpoint:
        """Return the `Endpoint` of a simulated `rank`, which holds its position in the mesh.

        When NCCL is simulated, all leaves of `tree` are treated as GPU tensors, whatever their actual device.
        """
        groups = {axis: members(self.shape, rank, axis) for axis in self.shape}
        axes: dict[AxisName, Axis] = {axis: Axis(group.index(rank), len(group)) for axis, group in groups.items()}
        endpoint = Endpoint(axes, name, find_nodes=lambda axis: self._find_nodes(members(self.shape, rank, axis)))
        if self.in_stream:
            leaves = optree.tree_leaves(tree, namespace="ptcollect")
            kinds = {"cpu", *(leaf.device.type for leaf in leaves if isinstance(leaf, Tensor))}
            endpoint.streamed = frozenset((axis, kind) for axis in axes for kind in kinds)
        return endpoint

    def _find_nodes(self, group: Sequence[int]) -> Nodes:
        if group not in self._nodes:
            has_siblings = all(b - a > 1 for a, b in itertools.pairwise(sorted(group)))
            self._nodes[group] = Nodes([self.labels[rank] for rank in group], has_siblings=has_siblings)
        return self._nodes[group]


def _read_labels(caller: str, nodes: Any, link: Link | None, size: int) -> list[Hashable]:
    if nodes is None:
        return [0 if link is None else link.node(rank) for rank in range(size)]
    if isinstance(nodes, str) or not isinstance(nodes, Sequence):
        ranks_per_node = whole_number(f"{caller}(nodes=...), the ranks in a node or a list of each rank's node", nodes)
        return [rank // ranks_per_node for rank in range(size)]
    if len(nodes) != size or not all(isinstance(label, (int, str)) for label in nodes):
        raise ValueError(
            f"{caller}(nodes=...): expected the node of each of the {size} ranks as an int or a string, such as "
            f"[0, 0, 1], or the number of ranks in a node; got {str(nodes)[:200]}"
        )
    return list(nodes)
