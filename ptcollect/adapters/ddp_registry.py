"""Finding the DistributedDataParallel around a module or its parameters, which hold no reference to it."""

from __future__ import annotations

import functools
import gc
from collections.abc import Iterable
from weakref import WeakKeyDictionary

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from ptcollect.torch_internals import ddp_parameters


def find_ddps(params: Iterable[Tensor]) -> list[DistributedDataParallel]:
    """Return the DDP modules that hold any of `params` and do not ignore it, the newest first."""
    ddps = list(_live_ddps())
    ids = {id(param) for param in params} if ddps else set()
    return [ddp for ddp in reversed(ddps) if not ids.isdisjoint(map(id, ddp_parameters(ddp)))]


def register_ddp(module: nn.Module, *_: object) -> None:
    """Remember `module` if it is a DDP. Copies and unpickled modules are not noticed otherwise."""
    if isinstance(module, DistributedDataParallel):
        _live_ddps()[module] = None


@functools.cache
def _live_ddps() -> WeakKeyDictionary[DistributedDataParallel, None]:
    """Search the heap once, then watch for new modules. Importing the package installs no global hook."""
    nn.modules.module.register_module_module_registration_hook(register_ddp)
    return WeakKeyDictionary(
        {each: None for each in gc.get_objects() if issubclass(type(each), DistributedDataParallel)}
    )
