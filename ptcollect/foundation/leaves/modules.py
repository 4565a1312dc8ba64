"""Lists a module's parameters and buffers by their state dict names, without the prefixes that wrappers add."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor
from torch.nn.parallel import DataParallel, DistributedDataParallel

_WRAPPED = {"_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"}
"""The names of the wrapped module in torch.compile, activation checkpointing and FSDP. Models do not use them."""


def without_wrappers(name: str) -> str:
    """Return `name` without the components that torch.compile, activation checkpointing and FSDP insert.

    >>> without_wrappers("_orig_mod.blocks.0._checkpoint_wrapped_module.weight")
    'blocks.0.weight'
    """
    if "_wrapped_module" not in name and "_orig_mod" not in name:
        return name
    return ".".join(part for part in name.split(".") if part not in _WRAPPED)


def parameters_of(module: torch.nn.Module) -> dict[str, Tensor]:
    """All parameters of `module`, by name."""
    return _strip_wrapper_names(module, module.named_parameters())


def buffers_of(module: torch.nn.Module) -> dict[str, Tensor]:
    """All buffers of `module`, by name."""
    return _strip_wrapper_names(module, module.named_buffers())


def list_own_tensors(module: torch.nn.Module) -> dict[str, Tensor]:
    """The parameters and buffers of `module` itself, without those of its children, by attribute name."""
    params = dict(module.named_parameters(recurse=False, remove_duplicate=False))
    return params | dict(module.named_buffers(recurse=False, remove_duplicate=False))


def ddp_of(module: object) -> DistributedDataParallel | None:
    """Return the DDP module that `module` is or wraps, as under torch.compile or a trainer, or None.

    Only first children are followed, because searching the whole model would double the cost of a `sync_grads` step.
    """
    within = module.modules() if isinstance(module, torch.nn.Module) else ()
    for each in within:  # modules() yields each module once, although a child may hold its parent
        if isinstance(each, DistributedDataParallel):
            return each
        if next(each.children(), None) is None:
            return None
    return None


def find_rescaled(module: torch.nn.Module | None) -> set[int]:
    """Return the ids of the embeddings that a forward pass changes, by rescaling the rows that it looks up."""
    layers = () if module is None else module.modules()
    return {id(x.weight) for x in layers if isinstance(x, (torch.nn.Embedding, torch.nn.EmbeddingBag)) and x.max_norm}


def drop_frozen(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return `tensors` without the frozen parameters."""
    return {
        name: each for name, each in tensors.items() if each.requires_grad or not isinstance(each, torch.nn.Parameter)
    }


def _strip_wrapper_names(module: torch.nn.Module, named: Iterable[tuple[str, Tensor]]) -> dict[str, Tensor]:
    """Return the `named` tensors without wrapper prefixes. ``module.`` is removed only where a wrapper added it."""
    found = dict(named)
    prefixes = []
    if any("module." in name for name in found):
        parallel = (DataParallel, DistributedDataParallel)
        prefixes = [f"{name}." if name else "" for name, part in module.named_modules() if isinstance(part, parallel)]
    renamed = {}
    for name, tensor in found.items():
        for prefix in reversed(prefixes):  # the innermost first: the prefixes of the others are still as they were
            if name.startswith(f"{prefix}module."):
                name = prefix + name.removeprefix(f"{prefix}module.")
        renamed[without_wrappers(name)] = tensor
    return renamed
