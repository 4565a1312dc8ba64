"""Warn about `partition` rules whose pattern matches no leaf, and refuse those that cannot match any.

During backward, under FSDP2 and in Streaming DiLoCo, a stage sees only a part of the tree. The rules are therefore
checked the first time that a pipeline receives a whole tree or model, and each `Partition` records that it has been
checked. The check does not communicate, so a rank does not warn about a rule whose leaves may be on other ranks.
"""

from __future__ import annotations

import difflib
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Literal, TypeAlias

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.leaves.modules import buffers_of, parameters_of
from ptcollect.foundation.leaves.patterns import has_name, matches_pattern
from ptcollect.foundation.leaves.tree import Leaves, flatten, sorted_paths

View: TypeAlias = Literal["all ranks", "one replica", "part"]
"""Which leaves a check sees: those of all ranks, of one rank that has all shared leaves, or possibly only a part."""


def check_rules(pipeline: Any, trees: Iterable[Any], view: View, *, is_final: bool = True) -> None:
    """Warn about `partition` patterns in `pipeline` that match no leaf of `trees`, which may be modules.

    `view` says how much of the model `trees` covers. If `is_final` is False, patterns that might match another part of
    the model are checked again in the next call.
    """
    paths: list[str] = []
    with suppress(TypeError, ValueError):  # the call reports an invalid tree, and to all ranks
        paths = sorted_paths({path for tree in trees for path in _list_paths(tree)})
    if not paths:
        return
    axes = pipeline._traits.sent_dims
    messages = []
    for partition, own_paths, parts in _route_paths(pipeline, paths):
        for (pattern, rule), matched in zip(partition.cases, parts, strict=True):
            if pattern in partition.checked_patterns:
                continue
            if matched or pattern == "*":
                partition.checked_patterns.add(pattern)
            elif _is_mistake(pattern, own_paths, view, is_shared=rule._traits.sent_dims == axes):
                partition.checked_patterns.add(pattern)
                messages.append(_describe_unused(pattern, own_paths))
    if is_final:
        for partition in pipeline._traits.unchecked_partitions:
            partition.checked_patterns.update(pattern for pattern, _ in partition.cases)
        pipeline._traits.unchecked_partitions.clear()
    for message in messages:
        warn_caller(message)


def refuse_unnamed_leaves(pipeline: Any, paths: Sequence[str], leaves: Leaves) -> None:
    """Raise if a `partition` in `pipeline` selects by name. The `paths` have none, as in a sequence or a tensor.

    Unlike a misspelled pattern, that is known without the other ranks, so every call checks it.
    """
    if all(leaf.ndim == 0 for leaf in leaves.values()):  # a loss or other metrics, which the default rule averages
        return
    for partition, own_paths, _ in _route_paths(pipeline, list(paths)):
        for pattern, _ in partition.cases:
            if has_name(pattern) and not any(matches_pattern(path, pattern) for path in own_paths):
                raise PipelineError(
                    f"partition: the rule {pattern!r} expects leaves with names, got the paths "
                    f"{', '.join(map(repr, own_paths[:3]))}, so it can never apply; pass a dict, such as "
                    "dict(model.named_parameters()). The optimizer classes of TorchOpt drop the names, so use its "
                    "functional interface"
                )


def find_view(pipeline: Any, group: Any) -> View:
    """Return how much of the model this process sees: ``"all ranks"``, ``"one replica"`` or ``"part"``.

    The result is ``"part"`` if some ranks are outside `group`, because they may hold other pipeline-parallel stages.
    """
    if count_world() == 1 and group is None:
        return "all ranks"
    axes = pipeline._traits.sent_dims
    if isinstance(group, DeviceMesh) and group.mesh_dim_names and None not in axes:
        size = math.prod(size for name, size in zip(group.mesh_dim_names, group.shape, strict=True) if name in axes)
    else:
        size = group.size() if hasattr(group, "size") else count_world()
    return "one replica" if size >= count_world() else "part"


def count_world() -> int:
    """Return the world size, or 1 if torch.distributed is not initialized."""
    return dist.get_world_size() if dist.is_initialized() else 1


def _list_paths(tree: Any) -> Collection[str]:
    """List all paths of a tree or module, including frozen parameters and missing gradients; rules may match them."""
    if isinstance(tree, torch.nn.Module):
        return parameters_of(tree) | buffers_of(tree)
    return flatten(tree, sparse=True, numbers=True)[1].paths


def _route_paths(pipeline: Any, paths: list[str]) -> Iterator[tuple[Any, list[str], list[list[str]]]]:
    """Yield each partition with the paths that reach it, and those paths split by the rule that they match."""
    stage = pipeline.wrapper or pipeline
    if not paths or not (stage.is_builtin or stage.leafwise):  # another custom stage may rename the leaves
        return
    parts = [paths] * len(pipeline.children())
    if pipeline.routes_by_path:
        parts = pipeline.split_paths(paths, allows_unmatched=True)
        yield pipeline, paths, parts
    for child, part in zip(pipeline.children(), parts, strict=True):
        yield from _route_paths(child, part)


def _is_mistake(pattern: str, paths: list[str], view: View, *, is_shared: bool) -> bool:
    if view == "one replica" and not is_shared:  # experts, which this rank may not have
        return any(matches_pattern(path, variant) for variant in _list_variants(pattern) for path in paths)
    return view != "part"


def _list_variants(pattern: str) -> tuple[str, ...]:
    """Return likely corrections of `pattern`; most mistakes are in its first or last component."""
    return pattern.removeprefix("module."), f"*.{pattern}", f"{pattern}.*", f"*.{pattern}.*"


def _describe_unused(pattern: str, paths: list[str]) -> str:
    start = f"partition: the rule {pattern!r} is never used"
    if taken := next((path for path in paths if matches_pattern(path, pattern)), None):
        return f"{start}, because earlier rules take all its leaves, such as {taken!r}; move it before them"
    closest = ", ".join(map(repr, difflib.get_close_matches(pattern, paths, n=3, cutoff=0)))
    variant = next(
        (each for each in _list_variants(pattern) if any(matches_pattern(path, each) for path in paths)), None
    )
    fix = "correct or remove it. This is harmless if the rule is for another model"
    fix = fix if variant is None else f"write {variant!r}"
    return f"{start}, because it does not match the full path of any leaf; the closest paths are {closest}; {fix}"
