"""Finding the DDP or FSDP1 wrapper around a module or its parameters, which hold no reference to it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from ptcollect.foundation.compiling import eager, skip_frames
from ptcollect.foundation.heap import find_instances, list_classes
from ptcollect.foundation.torch_internals.destruction import call_after_destruction
from ptcollect.foundation.torch_internals.fsdp import is_flattened_by_fsdp1
from ptcollect.foundation.torch_internals.models import count_ddps, ddp_parameters

_wrappers: WeakKeyDictionary[nn.Module, None] = WeakKeyDictionary()
_hooks: list[RemovableHandle] = []


def list_ddps() -> list[DistributedDataParallel]:
    """Return all DDP modules of this process, the oldest first."""
    return [each for each in _live_wrappers() if isinstance(each, DistributedDataParallel)]


def find_ddps(params: Iterable[Tensor]) -> list[DistributedDataParallel]:
    """Return the DDP modules that hold any of `params` and do not ignore it, the newest first."""
    ddps = list_ddps()
    ids = set(map(id, params)) if ddps else set()
    return [ddp for ddp in reversed(ddps) if not ids.isdisjoint(map(id, ddp_parameters(ddp)))]


def find_fsdp1(params: Iterable[Tensor]) -> list[Any]:
    """Return the FullyShardedDataParallel modules that have flattened any of `params`."""
    wrappers = [each for each in _live_wrappers() if not isinstance(each, DistributedDataParallel)]
    ids = {id(param) for param in params if is_flattened_by_fsdp1(param)} if wrappers else set()
    return [each for each in wrappers if ids and not ids.isdisjoint(map(id, each.parameters()))]


def register_wrapper(module: Any, *_: object) -> None:
    """Record `module` if it is a DDP or FSDP1 wrapper.

    Automatic discovery misses copies and unpickled modules.
    """
    if _is_wrapper(type(module)):
        _live_wrappers()[module] = None


def search_wrappers() -> None:
    """Search the heap for wrappers that have gone unnoticed, such as copies."""
    classes = filter(_is_wrapper, list_classes(nn.Module))
    _wrappers.update(dict.fromkeys(find_instances(*classes, at_least=count_ddps())))


def _is_wrapper(kind: type) -> bool:
    names = ("DistributedDataParallel", "FullyShardedDataParallel")  # by name: importing FSDP takes a second
    return issubclass(kind, nn.Module) and any(base.__name__ in names for base in kind.__mro__)


def stop_watching_modules() -> None:
    """Remove the global hook that detects new DDP and FSDP1 wrappers, unless a default process group exists."""
    while _hooks and not dist.is_initialized():
        _hooks.pop().remove()


@eager
def _live_wrappers() -> WeakKeyDictionary[nn.Module, None]:
    """Return the live DDP and FSDP1 wrappers.

    The first call searches the heap and installs a global hook for new modules; importing the package installs none.
    """
    if not _hooks:
        skip_frames(register_wrapper)  # compiled autograd builds modules where the compiler catches every frame
        _hooks.append(nn.modules.module.register_module_module_registration_hook(register_wrapper))
        search_wrappers()
    if dist.is_initialized():
        call_after_destruction(stop_watching_modules)
    return _wrappers
