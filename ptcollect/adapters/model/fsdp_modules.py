"""What adapters need to know of models that FSDP2 shards."""

from __future__ import annotations

from functools import cache
from typing import Any

import torch

from ptcollect.foundation.torch_internals.fsdp import FSDPUnit, fsdp_units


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


@cache
def _is_sharded(kinds: tuple[type, ...]) -> bool:
    """By the names of its classes, as torch takes a second to import it."""
    return any(kind.__name__ == "FSDPModule" for kind in kinds)


def reshard(module: torch.nn.Module) -> None:
    """Have `module` show this rank's shards.

    After a forward pass without backward FSDP leaves its root gathered, and what is written to it there is lost.
    """
    for each in fsdp_modules(module).values():
        each.reshard()
