"""Checks that each rule of a `partition` matches some tensor of the model.

The check uses the whole model, because an adapter may later run the pipeline on only a part of it.
"""

from __future__ import annotations

import math

from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.model.ranks import find_peers
from ptcollect.foundation.leaves.patterns import has_name
from ptcollect.foundation.options import Group
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.unused_rules import View, check_rules, count_world, refuse_unnamed_leaves


def check_model_rules(pipeline: Pipeline, layout: ModelLayout, group: Group | None) -> None:
    """Warn about `partition` rules that match nothing in the model, unless other ranks may hold other layers."""
    # Bare parameters have only positions. A module's paths are its names, even if they are numbers.
    if pipeline._traits.has_partition and layout.module is None and not any(map(has_name, layout.parameters)):
        refuse_unnamed_leaves(pipeline, list(layout.parameters), layout.parameters)
    if pipeline._traits.unchecked_partitions:
        model = dict.fromkeys(layout.parameters) if layout.module is None else layout.module
        check_rules(pipeline, [model], _find_view(pipeline, layout, group))


def _find_view(pipeline: Pipeline, layout: ModelLayout, group: Group | None) -> View:
    if count_world() == 1:
        return "all ranks" if group is None else "one replica"
    dims: set[frozenset[int]] = set()
    for wrapper in layout.wrappers:
        dims.update(ranks for ranks in (wrapper.averages, wrapper.shards) if ranks)
    if group is not None or not dims:
        dims.add(find_peers(pipeline, group))
    outermost_dims = [ranks for ranks in dims if not any(ranks < other for other in dims)]
    holders = math.prod(len(ranks) for ranks in outermost_dims)
    return "one replica" if holders >= count_world() else "part"
