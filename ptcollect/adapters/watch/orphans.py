"""Warns if parameters train on after their modules, and with them their handle, have been garbage collected."""

from __future__ import annotations

import sys
from contextlib import suppress

import torch.distributed as dist
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from ptcollect.adapters.model.layout import Claim
from ptcollect.adapters.watch.outside import is_synchronized
from ptcollect.errors import warn_caller
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.gradients import on_gradient


class OrphanWatch:
    """Belongs to a handle. If it is freed before `stop`, it leaves a hook on each parameter of `claim`.

    Usually the parameters are freed with it. A weak reference would tell, but would break ``swap_tensors``.
    """

    def __init__(self, claim: Claim) -> None:
        self._claim: Claim | None = claim

    def stop(self) -> None:
        """Leave nothing behind, because the handle has been removed."""
        self._claim = None

    def __del__(self) -> None:
        if self._claim is None or sys.is_finalizing():
            return
        hook = _OrphanHook(self._claim.owner)
        for param in self._claim.parameters.values():
            with suppress(RuntimeError, ValueError):  # a lazy or converted parameter accepts no hook
                if param.requires_grad and (handle := on_gradient(param, hook.report)):
                    hook.handles.append(handle)


class _OrphanHook:
    """Warns at the first gradient of any of the parameters. It refers to none of them."""

    def __init__(self, owner: str) -> None:
        self._owner = owner
        self.handles: list[RemovableHandle] = []

    @eager
    def report(self, param: Tensor) -> None:
        handles, self.handles = self.handles, []
        if handles and dist.is_initialized() and not is_synchronized(param):
            warn_caller(
                f"ptcollect: {self._owner} has ended, because its module was garbage collected, but a parameter of "
                f"shape {tuple(param.shape)} still gets gradients; keep the module or the handle in a variable. This "
                "is harmless if the parameter is meant to train without that pipeline; then call remove() first",
                RuntimeWarning,
            )
