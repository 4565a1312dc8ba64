"""A callback after every optimizer step, including the steps that a GradScaler skips.

With local steps each rank's scaler decides alone. A rank that did not count a skipped step would reach the next outer
step later than its peers. GradScaler has no hook, so its ``step`` method is wrapped when the first callback is added.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

import torch
from torch.optim import Optimizer

from ptcollect.compiling import eager
from ptcollect.torch_internals.models import is_dummy_step


def unwrap_optimizer(optimizer: Any) -> Any:
    """Return the optimizer inside the wrappers of accelerate and Lightning, which run no hooks of their own."""
    while isinstance(inner := getattr(optimizer, "optimizer", None), Optimizer):
        optimizer = inner
    return optimizer


class StepListener:
    """Calls `callback` once after each step of `optimizer`, taken or skipped."""

    def __init__(self, optimizer: Optimizer, callback: Callable[[], None]) -> None:
        self.optimizer = optimizer
        self._callback = callback
        self._due = False
        self._hooks = optimizer.register_step_pre_hook(self._begin), optimizer.register_step_post_hook(self._end)
        _watch_scalers().add(self)

    def remove(self) -> None:
        """Stop listening."""
        _watch_scalers().discard(self)
        for hook in self._hooks:
            hook.remove()

    @eager
    def _begin(self, *_: object) -> None:
        self._due = not is_dummy_step()

    @eager
    def _end(self, *_: object) -> None:
        if self._due:  # steps nest: a scaler's, the optimizer's, that of its base class
            self._due = False
            self._callback()


@functools.cache
def _watch_scalers() -> WeakSet[StepListener]:
    listeners: WeakSet[StepListener] = WeakSet()
    original = torch.amp.GradScaler.step

    @functools.wraps(original)
    def step(self: torch.amp.GradScaler, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        concerned = [listener for listener in listeners if listener.optimizer is unwrap_optimizer(optimizer)]
        concerned.sort(key=lambda listener: listener._hooks[0].id)  # as the optimizer would call them
        for listener in concerned:
            listener._begin()
        result = original(self, optimizer, *args, **kwargs)
        for listener in concerned:
            listener._end()
        return result

    torch.amp.GradScaler.step = step  # type: ignore[method-assign]  # see the module's docstring
    return listeners
