"""DTensors among the leaves: a pipeline works on the tensor that this rank holds, and gives a DTensor back."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.torch_internals import whole_of


def is_dtensor(leaf: object) -> bool:
    """Whether `leaf` is a DTensor; by name, as torch takes a second to import the class."""
    return type(leaf).__name__ == "DTensor"


@contextmanager
def leave_inference_mode(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Use ``no_grad`` in place of inference mode if `tensors` include DTensors, which cannot be detached in it."""
    if torch.is_inference_mode_enabled() and any(map(is_dtensor, tensors)):
        with torch.inference_mode(False), torch.no_grad():
            yield
    else:
        yield


def local(leaf: Any) -> Tensor:
    """What this rank holds of `leaf`, which may be a plain tensor."""
    held = leaf
    if is_dtensor(leaf):
        with torch.no_grad():
            held = leaf.to_local()
    return held.wait() if type(held).__name__ == "AsyncCollectiveTensor" else held  # type: ignore[no-any-return]


def whole(held: Tensor, like: Any) -> Tensor:
    """The DTensor of which this rank holds `held` and which is like `like`; `like` may be a plain tensor."""
    if not is_dtensor(like):
        return held
    if held is local(like):
        return like  # type: ignore[no-any-return]
    return whole_of(held, like)


def shards(leaf: Any) -> Mapping[str, frozenset[int]]:
    """The mesh dims along which a DTensor is cut up -> the global ranks that hold the parts."""
    return _lines(leaf.device_mesh, leaf.placements)[0]


def list_shard_dims(leaves: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return the mesh dims along which each DTensor among `leaves` is sharded."""
    return {path: tuple(shards(leaf)) for path, leaf in leaves.items() if is_dtensor(leaf)}


def copies(leaf: Any) -> Mapping[str, frozenset[int]]:
    """The mesh dims along which a DTensor is replicated -> the global ranks that hold the same."""
    return _lines(leaf.device_mesh, leaf.placements)[1]


def shard_of(leaves: Iterable[Any]) -> str:
    """Which part of a model this rank holds, such as ``"shard 1 of 4 (fsdp)"``; "" where no leaf is cut up."""
    parts = {part for leaf in leaves if is_dtensor(leaf) for part in _parts(leaf.device_mesh, leaf.placements)}
    return f"shard {', '.join(sorted(parts))}" if parts else ""


def count_shards(shard: str) -> dict[str, int]:
    """Return the number of shards along each mesh dim, from what `shard_of` returned."""
    return {dim: int(size) for size, dim in re.findall(r"of (\d+) \((.*?)\)(?:, |$)", shard)}


@functools.lru_cache(maxsize=256)
def _parts(mesh: Any, placements: tuple[Any, ...]) -> tuple[str, ...]:
    """``"1 of 4 (fsdp)"`` for each mesh dim along which such a leaf is cut up."""
    here, names = mesh.get_coordinate(), mesh.mesh_dim_names
    cut = [dim for dim, each in enumerate(placements) if mesh.size(dim) > 1 and not each.is_replicate()]
    return tuple([f"{here[dim]} of {mesh.size(dim)} ({names[dim] if names else dim})" for dim in cut])


@functools.lru_cache(maxsize=256)  # asked for of every leaf at every step
def _lines(mesh: Any, placements: tuple[Any, ...]) -> tuple[dict[str, frozenset[int]], dict[str, frozenset[int]]]:
    here, names = mesh.get_coordinate(), mesh.mesh_dim_names
    cut: dict[str, frozenset[int]] = {}
    same: dict[str, frozenset[int]] = {}
    for dim, placement in enumerate(placements):
        if mesh.size(dim) > 1:
            along = tuple(slice(None) if i == dim else at for i, at in enumerate(here))
            ranks = frozenset(mesh.mesh[along].tolist())
            (same if placement.is_replicate() else cut)[names[dim] if names else str(dim)] = ranks
    return cut, same
