"""Support for DTensor leaves: a pipeline works on this rank's local shard, and the result is wrapped as a DTensor."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor

from ptcollect.foundation.torch_internals import build_dtensor_like


def is_dtensor(leaf: object) -> bool:
    """Return whether `leaf` is a DTensor. It checks the class name, because importing the class takes a second."""
    return type(leaf).__name__ == "DTensor"


def has_dtensors(tensors: Iterable[Tensor]) -> bool:
    """Return whether any of `tensors` is a DTensor. It looks at one tensor of each class."""
    return any(map(is_dtensor, {type(tensor): tensor for tensor in tensors}.values()))


@contextmanager
def leave_inference_mode(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Use ``no_grad`` in place of inference mode if `tensors` include DTensors, which cannot be detached in it."""
    if torch.is_inference_mode_enabled() and any(map(is_dtensor, tensors)):
        with torch.inference_mode(False), torch.no_grad():
            yield
    else:
        yield


def local(leaf: Any) -> Tensor:
    """Return this rank's local shard of a DTensor, or a plain tensor unchanged."""
    held = leaf
    if is_dtensor(leaf):
        with torch.no_grad():
            held = leaf.to_local()
    if type(held).__name__ != "AsyncCollectiveTensor":
        return cast("Tensor", held)
    keeps_history = held.requires_grad and torch.is_grad_enabled()
    return cast("Tensor", held.clone() if keeps_history else held.wait())  # both wait, but `wait` also detaches


def wrap_like_dtensor(held: Tensor, like: Any) -> Tensor:
    """Wrap the local shard `held` as a DTensor with the layout of `like`. Return `held` if `like` is a plain tensor."""
    if not is_dtensor(like):
        return held
    if held is local(like):
        return like  # type: ignore[no-any-return]
    return build_dtensor_like(held, like)


def shards(leaf: Any) -> Mapping[str, frozenset[int]]:
    """Map each mesh dim along which a DTensor is sharded to the global ranks that hold the shards."""
    return _find_ranks_by_dim(leaf.device_mesh, leaf.placements)[0]


def list_shard_dims(leaves: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return the mesh dims along which each DTensor among `leaves` is sharded."""
    return {path: tuple(shards(leaf)) for path, leaf in leaves.items() if is_dtensor(leaf)}


def copies(leaf: Any) -> Mapping[str, frozenset[int]]:
    """Map each mesh dim along which a DTensor is replicated to the global ranks that hold the replicas."""
    return _find_ranks_by_dim(leaf.device_mesh, leaf.placements)[1]


def shard_of(leaves: Iterable[Any]) -> str:
    """Return the name of this rank's model shard, such as ``"shard 1 of 4 (fsdp)"``, or "" if no leaf is sharded."""
    parts = {
        part for leaf in leaves if is_dtensor(leaf) for part in _name_shard_positions(leaf.device_mesh, leaf.placements)
    }
    return f"shard {', '.join(sorted(parts))}" if parts else ""


def count_shards(shard: str) -> dict[str, int]:
    """Return the number of shards along each mesh dim, from what `shard_of` returned."""
    return {dim: int(size) for size, dim in re.findall(r"of (\d+) \((.*?)\)(?:, |$)", shard)}


@functools.lru_cache(maxsize=256)
def _name_shard_positions(mesh: Any, placements: tuple[Any, ...]) -> tuple[str, ...]:
    """Return this rank's position, such as ``"1 of 4 (fsdp)"``, on each mesh dim that `placements` shard."""
    coordinate, names = mesh.get_coordinate(), mesh.mesh_dim_names
    sharded_dims = [dim for dim, each in enumerate(placements) if mesh.size(dim) > 1 and not each.is_replicate()]
    return tuple([f"{coordinate[dim]} of {mesh.size(dim)} ({names[dim] if names else dim})" for dim in sharded_dims])


@functools.lru_cache(maxsize=256)  # called for every leaf at every step
def _find_ranks_by_dim(
    mesh: Any, placements: tuple[Any, ...]
) -> tuple[dict[str, frozenset[int]], dict[str, frozenset[int]]]:
    coordinate, names = mesh.get_coordinate(), mesh.mesh_dim_names
    sharded: dict[str, frozenset[int]] = {}
    replicated: dict[str, frozenset[int]] = {}
    for dim, placement in enumerate(placements):
        if mesh.size(dim) > 1:
            index = tuple(slice(None) if i == dim else at for i, at in enumerate(coordinate))
            ranks = frozenset(mesh.mesh[index].tolist())
            name = names[dim] if names else str(dim)
            if placement.is_replicate():
                replicated[name] = ranks
            else:
                sharded[name] = ranks
    return sharded, replicated
