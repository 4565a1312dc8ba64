"""Replacing or switching off the all-reduce of a DDP module, in ways that can be undone."""

# No `from __future__ import annotations` here: DDP reads the hook's annotations and refuses text.

from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.distributed import GradBucket  # type: ignore[attr-defined]  # public, but not in its __all__
from torch.nn.parallel import DistributedDataParallel

from ptcollect.adapters.ddp import DDPHook
from ptcollect.compiling import eager
from ptcollect.errors import PipelineError


class _Switch:
    """A communication hook whose target can change: DDP accepts one hook and never releases it."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self.__name__ = self.__qualname__ = "ptcollect.attach"
        self.group = group
        self.target: DDPHook | None = None

    def __call__(self, state: object, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        if self.target is not None:
            return self.target(state, bucket)
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook  # slow to import

        return allreduce_hook(self.group, bucket)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(None), ()  # the copy of a DDP module has no hook


_switches: "WeakKeyDictionary[DistributedDataParallel, _Switch]" = WeakKeyDictionary()


def replace_all_reduce(ddp: DistributedDataParallel, hook: DDPHook) -> Callable[[], None]:
    """Make `hook` the communication hook of `ddp`, and return a function that restores the all-reduce.

    Raises:
        PipelineError: `ddp` has another hook.
    """
    switch = _switches.get(ddp) or _Switch(ddp.process_group)
    if ddp not in _switches:
        try:
            ddp.register_comm_hook(None, switch)
        except RuntimeError as error:
            raise PipelineError(
                "attach: this DDP module has a communication hook already, and DDP accepts only one; leave the other "
                'out (compress("fp16") and low_rank() do what the hooks of torch do)'
            ) from error
    _switches[ddp], switch.target = switch, hook
    return lambda: setattr(switch, "target", None)


_FLAGS = ("require_backward_grad_sync", "static_graph")
_disabled: "WeakKeyDictionary[torch.nn.Module, dict[str, bool]]" = WeakKeyDictionary()


def disable_all_reduce(ddp: DistributedDataParallel) -> Callable[[], None]:
    """Run every forward pass of `ddp` as under ``no_sync()``, and return a function that ends that.

    A no-op communication hook would not do: DDP would still broadcast buffers and reduce its map of used parameters.
    """
    _disabled[ddp] = {}
    ddp.require_forward_param_sync = False
    hooks = ddp.register_forward_pre_hook(_clear_flags), ddp.register_forward_hook(_restore_flags, always_call=True)

    def enable() -> None:
        _disabled.pop(ddp, None)
        for hook in hooks:
            hook.remove()

    return enable


@eager
def _clear_flags(ddp: torch.nn.Module, *_: object) -> None:
    if ddp in _disabled:  # a copy has these hooks too
        _disabled[ddp] = {name: getattr(ddp, name) for name in _FLAGS}
        vars(ddp).update(dict.fromkeys(_FLAGS, False))


@eager
def _restore_flags(ddp: torch.nn.Module, *_: object) -> None:
    vars(ddp).update(_disabled.get(ddp, {}))
