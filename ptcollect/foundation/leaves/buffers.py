"""Choosing the buffers of a module that ranks synchronize."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from ptcollect.foundation.leaves.modules import buffers_of
from ptcollect.foundation.leaves.patterns import matches_pattern
from ptcollect.foundation.torch_internals.models import (
    ddp_ignored_names,
    non_persistent_buffers,
    pruning_masks,
    spectral_norm_buffers,
)

BufferChoice: TypeAlias = "bool | str | Sequence[str] | None"
"""All buffers, no buffers, those that match shell patterns, or None for the default."""


def select_buffers(module: nn.Module, choice: BufferChoice = None, *, copies: bool = False) -> dict[str, Tensor]:
    """Return the buffers of `module` that a call synchronizes; `copies` says that it broadcasts instead of averaging.

    The default leaves out the buffers on DDP's ignore list. An average then also leaves out non-persistent buffers,
    which are caches, the vectors of spectral norm, and all but the statistics of a DDP module that does not broadcast
    its buffers. See `find_copied` for which of the result are averaged.

    An average takes floating-point buffers. If the default copies one of those, it takes the other dtypes of the same
    submodule too, so that a memory bank keeps its labels.

    Raises:
        TypeError: `choice` is not a `BufferChoice`.
        ValueError: a pattern matches no buffer.
    """
    dense = {name: x for name, x in buffers_of(module).items() if x.is_floating_point() or x.layout == torch.strided}
    if choice is None:
        return _select_default(module, dense, copies=copies) if dense else {}
    buffers = {name: each for name, each in dense.items() if copies or each.is_floating_point()}
    if isinstance(choice, bool):
        return buffers if choice else {}
    patterns = [choice] if isinstance(choice, str) else choice
    if not isinstance(patterns, (list, tuple)) or not all(isinstance(pattern, str) for pattern in patterns):
        raise TypeError(f'buffers: expected True, False, None or patterns such as ["*.running_*"], got {choice!r}')
    for pattern in patterns:
        if not any(matches_pattern(name, pattern) for name in buffers):
            raise ValueError(
                f"buffers: {pattern!r} matches no buffer that can be synchronized; the available buffers include "
                f"{list(buffers)[:5]}; to select all or none, write True or False, without quotes"
            )
    return {name: each for name, each in buffers.items() if any(matches_pattern(name, pattern) for pattern in patterns)}


def _select_default(module: nn.Module, buffers: dict[str, Tensor], *, copies: bool) -> dict[str, Tensor]:
    ignored = find_ignored(module)
    buffers = {name: each for name, each in buffers.items() if id(each) not in ignored}
    if copies:
        return buffers
    rank_local = _find_rank_local(module)
    shared = {name: each for name, each in buffers.items() if id(each) not in rank_local}
    statistics = {name for name, each in shared.items() if _is_statistic(name, each)}
    others = drop_unbroadcast(module, {name: each for name, each in shared.items() if name not in statistics})
    floating = {name for name, each in others.items() if each.is_floating_point()}
    owners = {name.rpartition(".")[0] for name in floating}
    companions = {name for name, each in others.items() if name.rpartition(".")[0] in owners and _can_change(each)}
    selected = statistics | floating | companions
    return {name: each for name, each in shared.items() if name in selected}


def _can_change(buffer: Tensor) -> bool:
    is_expanded = buffer.layout == torch.strided and 0 in buffer.stride()
    return not (is_expanded or buffer.is_quantized)


def select_persistent_buffers(module: nn.Module | None) -> dict[str, Tensor]:
    """Return the buffers that a checkpoint of a replica holds: the persistent ones not on DDP's ignore list."""
    if module is None:
        return {}
    caches = {id(getattr(part, name, None)) for part in module.modules() for name in non_persistent_buffers(part)}
    return {name: each for name, each in select_buffers(module, copies=True).items() if id(each) not in caches}


def select_replicated_buffers(module: nn.Module | None) -> dict[str, Tensor]:
    """Return those of `select_persistent_buffers` that should be equal on all replicas."""
    return {} if module is None else drop_unbroadcast(module, select_persistent_buffers(module))


def select_final_buffers(module: nn.Module, choice: BufferChoice) -> dict[str, Tensor]:
    """Return the buffers that must be equal on all ranks when training ends."""
    if choice is not None:
        return select_buffers(module, choice)
    return drop_unbroadcast(module, select_buffers(module) | select_persistent_buffers(module))


def find_copied(module: nn.Module | None, tensors: Mapping[str, Tensor], choice: BufferChoice) -> frozenset[str]:
    """Return the names of those `tensors` that are buffers which get the first rank's values, as under DDP.

    By default, these are all but running statistics: the mean of masks or of unit vectors is none. If `choice` selects
    the buffers to average, they are the masks of torch's pruning.
    """
    if module is None or not tensors:
        return frozenset()
    if choice is None:
        ids = {id(each) for name, each in module.named_buffers() if not _is_statistic(name, each)}
    else:
        ids = _find_pruning_masks(module)
    return frozenset(name for name, each in tensors.items() if id(each) in ids)


def select_for_gossip(module: nn.Module, buffers: dict[str, Tensor], choice: BufferChoice) -> dict[str, Tensor]:
    """Return `buffers` without those that would make every rank wait for the first. Pruning masks are worth that."""
    omitted = find_copied(module, buffers, choice) - find_copied(module, buffers, choice=True)
    return {name: each for name, each in buffers.items() if name not in omitted}


def _is_statistic(name: str, buffer: Tensor) -> bool:
    return name.rpartition(".")[2].startswith("running_") and buffer.is_floating_point()


def _find_pruning_masks(module: nn.Module) -> set[int]:
    return {id(getattr(part, name, None)) for part in module.modules() for name in pruning_masks(part)}


def drop_buffers_of(module: nn.Module, ids: Collection[int], buffers: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return `buffers` without those of the parts of `module` that have only parameters with one of `ids`."""
    dropped = set[int]()
    if ids and buffers:
        for part in module.modules():
            own = set(map(id, part.parameters()))
            if own and own.issubset(ids):
                dropped.update(map(id, part.buffers()))
    return {name: each for name, each in buffers.items() if id(each) not in dropped}


def find_ignored(module: nn.Module) -> set[int]:
    """Return the ids of the parameters and buffers on DDP's ignore list."""
    ids: set[int] = set()
    for part in module.modules():
        if names := {name.removeprefix(".") for name in ddp_ignored_names(part)}:
            ids.update(id(each) for name, each in (*part.named_parameters(), *part.named_buffers()) if name in names)
    return ids


def drop_unbroadcast(module: nn.Module, buffers: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return `buffers` without those that a DDP module within `module` has been told to keep local."""
    ddps = [part for part in module.modules() if isinstance(part, DistributedDataParallel)] if buffers else []
    local_ids = {id(each) for ddp in ddps if not ddp.broadcast_buffers for each in ddp.buffers()}
    return {name: each for name, each in buffers.items() if id(each) not in local_ids}


def _find_rank_local(module: nn.Module) -> set[int]:
    return {
        id(getattr(part, name, None))
        for part in module.modules()
        for name in (*non_persistent_buffers(part), *spectral_norm_buffers(part))
        if not name.startswith("running_")
    }
