"""Finding and resharding the modules, parameter groups and parameters of a model that FSDP2 shards."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any

import torch

from ptcollect.foundation.torch_internals.fsdp import FSDPUnit, fsdp_units, was_seen_by_fsdp


def fsdp_modules(module: torch.nn.Module) -> dict[str, Any]:
    """The modules in `module` that ``fully_shard`` was called on, by name."""
    return {name: each for name, each in module.named_modules() if _is_sharded(type(each).__mro__)}


def find_units(model: torch.nn.Module) -> dict[str, FSDPUnit]:
    """Return the groups of parameters that FSDP2 communicates together, each once, by the name of its module."""
    units = {
        unit.key: ((name or "<root>") + "'" * index, unit)
        for name, module in fsdp_modules(model).items()
        for index, unit in enumerate(fsdp_units(module))
    }
    return dict(units.values())


def find_added(model: torch.nn.Module) -> set[int]:
    """Return the ids of the parameters that are known to have been added to FSDP2 modules after ``fully_shard``.

    These cannot be among the ``ignored_params``. FSDP2 does not store that list, but it marks each module that holds a
    parameter which it shards. An unmarked module around such a parameter, such as a LoRA wrapper, was added later.
    """
    added: set[int] = set()
    for root in fsdp_modules(model).values():
        owners = {id(module) for unit in fsdp_units(root) for module in unit.list_owners()}
        for module in _walk_scope(root):
            if not was_seen_by_fsdp(module) and not owners.isdisjoint(map(id, module.modules())):
                new = _walk_scope(module, with_seen=False)
                added.update(id(param) for each in new for param in each.parameters(recurse=False))
    return added


def _walk_scope(module: torch.nn.Module, *, with_seen: bool = True) -> Iterator[torch.nn.Module]:
    """Yield `module` and its descendants, without entering nested FSDP2 modules."""
    seen, unvisited = {id(module)}, [module]
    for each in unvisited:
        yield each
        for child in each.children():
            if (
                id(child) not in seen
                and not _is_sharded(type(child).__mro__)
                and (with_seen or not was_seen_by_fsdp(child))
            ):
                seen.add(id(child))
                unvisited.append(child)


@cache
def _is_sharded(kinds: tuple[type, ...]) -> bool:
    """Return whether the classes `kinds` include ``FSDPModule``. Names are compared, as its import takes a second."""
    return any(kind.__name__ == "FSDPModule" for kind in kinds)


def reshard(module: torch.nn.Module) -> None:
    """Reshard all FSDP2 modules in `module`, so that their parameters are this rank's shards.

    After a forward pass without backward, FSDP leaves its root unsharded, and writes to those parameters are lost.
    """
    for each in fsdp_modules(module).values():
        each.reshard()
