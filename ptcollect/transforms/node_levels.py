"""Split one mesh axis into the two levels that ``shard()`` uses: within a node, and between nodes."""

from __future__ import annotations

import weakref
from typing import NamedTuple

from ptcollect.errors import warn_caller
from ptcollect.foundation.axis_names import AxisName, list_dims
from ptcollect.stages.comm.context import Axis, Context, locate_rank
from ptcollect.stages.comm.nodes import Nodes, make_one_node, make_separate_nodes
from ptcollect.stages.comm.requests import Level
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.transform import Setting

_reported: weakref.WeakSet[Nodes] = weakref.WeakSet()  # the unequal nodes for which a warning has been issued


class Levels(NamedTuple):
    """The two contexts of a hierarchical reduction: within a node for `shard`, and between nodes for inner stages."""

    axis: AxisName
    """The axis of `within` along which leaves are sharded."""
    within: Context
    between: Context


def split_into_nodes(context: Context, axis: AxisName, inner: Pipeline) -> Levels | None:
    """Return the intra-node and inter-node contexts for `axis`; None unless it has several equal multi-rank nodes."""
    rank, size = locate_rank(context.axes, axis)
    find_nodes = context.find_nodes
    if size <= 2 or find_nodes is None:
        return None
    nodes = find_nodes(axis)
    if nodes.smallest < nodes.largest:
        _warn_of_unequal_nodes(nodes, inner)
        return None
    if not nodes.has_two_levels:
        return None

    # A joint axis takes the place of its dims, so that the context counts its ranks once.
    dims = () if axis in context.axes else list_dims(axis)
    axes = {name: place for name, place in context.axes.items() if name not in dims}

    def narrow(ranks: tuple[int, ...], their_nodes: Nodes, level: Level) -> Context:
        return context.replace(
            axes={**axes, axis: Axis(ranks.index(rank), len(ranks))},
            subgroups={**context.subgroups, axis: ranks},
            find_nodes=lambda name: their_nodes if name == axis else find_nodes(name),
            twins=None,  # they may hold other shards
            _level=level if context.call.has_levels else None,
        )

    within = narrow(nodes.list_within(rank), make_one_node(nodes.largest), Level.WITHIN_NODE)
    between = narrow(nodes.list_between(rank), make_separate_nodes(len(nodes.ranks)), Level.BETWEEN_NODES)
    return Levels(axis, within, between)


def _warn_of_unequal_nodes(nodes: Nodes, inner: Pipeline) -> None:
    follows_nodes = all(reducer.same_peers == "on_one_node" for reducer in inner.reducers())  # as `average` does
    if nodes in _reported or (follows_nodes and nodes.has_two_levels):
        return
    _reported.add(nodes)
    alternative = ", or use average() as the reducer" if nodes.has_two_levels else ""
    warn_caller(
        f"shard() expected nodes of equal size, got {nodes.smallest} to {nodes.largest} ranks of the reducer's group "
        "or mesh dim per node, so the stages after it run among all those ranks and send more between the nodes; "
        f"place the same number of ranks on each node{alternative}",
        RuntimeWarning,
    )


def remove_node_levels(pipeline: Pipeline) -> Pipeline:
    """Return a non-hierarchical version of `pipeline`, with its ``shard()`` stages removed.

    A `compress` stage that applied only to traffic within nodes is removed too.
    """
    if not any(stage.engine_hints.finds_nodes for stage in pipeline.all_stages()):
        return pipeline
    wrapper, children = pipeline.wrapper, [remove_node_levels(child) for child in pipeline.children()]
    if wrapper is not None and wrapper.engine_hints.finds_nodes:
        return children[0]
    if isinstance(wrapper, Setting) and not any(stage.sends for stage in children[0].all_stages(until=type(wrapper))):
        return children[0]
    return pipeline.with_children(children)
