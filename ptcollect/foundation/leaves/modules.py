"""What a module holds, by the names that torch's own state dicts use, whatever it is wrapped in."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor
from torch.nn.parallel import DataParallel, DistributedDataParallel

_WRAPPED = {"_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"}
"""What torch.compile, activation checkpointing and FSDP call the module inside, as no module of a model is called."""


def without_wrappers(name: str) -> str:
    """`name` without the parts that wrappers put into it.

    >>> without_wrappers("_orig_mod.blocks.0._checkpoint_wrapped_module.weight")
    'blocks.0.weight'
    """
    if "_wrapped_module" not in name and "_orig_mod" not in name:
        return name
    return ".".join(part for part in name.split(".") if part not in _WRAPPED)


def parameters_of(module: torch.nn.Module) -> dict[str, Tensor]:
    """All parameters of `module`, by name."""
    return _renamed(module, module.named_parameters())


def buffers_of(module: torch.nn.Module) -> dict[str, Tensor]:
    """All buffers of `module`, by name."""
    return _renamed(module, module.named_buffers())


def ddp_of(module: object) -> DistributedDataParallel | None:
    """`module` if it is in DDP, or the DDP that a wrapper holds first, as those of torch.compile and trainers do.

    To look through a whole model would cost a step of `sync_grads` as much again.
    """
    within = module.modules() if isinstance(module, torch.nn.Module) else ()
    for each in within:  # which comes once, for a child may hold its parent
        if isinstance(each, DistributedDataParallel):
            return each
        if next(each.children(), None) is None:
            return None
    return None


def find_rescaled(module: torch.nn.Module | None) -> set[int]:
    """Return the ids of the embeddings that a forward pass changes, by rescaling the rows that it looks up."""
    layers = () if module is None else module.modules()
    return {id(x.weight) for x in layers if isinstance(x, (torch.nn.Embedding, torch.nn.EmbeddingBag)) and x.max_norm}


def trained(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Those of `tensors` that are not frozen parameters."""
    return {
        name: each for name, each in tensors.items() if each.requires_grad or not isinstance(each, torch.nn.Parameter)
    }


def _renamed(module: torch.nn.Module, named: Iterable[tuple[str, Tensor]]) -> dict[str, Tensor]:
    """Also without the ``module.`` of DDP, which may be part of a name elsewhere."""
    found = dict(named)
    inside = []
    if any("module." in name for name in found):
        parallel = (DataParallel, DistributedDataParallel)
        inside = [f"{name}." if name else "" for name, part in module.named_modules() if isinstance(part, parallel)]
    renamed = {}
    for name, tensor in found.items():
        for prefix in reversed(inside):  # the innermost first: the prefixes of the others are still as they were
            if name.startswith(f"{prefix}module."):
                name = prefix + name.removeprefix(f"{prefix}module.")
        renamed[without_wrappers(name)] = tensor
    return renamed
