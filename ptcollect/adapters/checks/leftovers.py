"""Raises if optimizer state that diverged during local steps is still used after the parameter pipeline is removed."""

from __future__ import annotations

import weakref
from collections.abc import Collection
from typing import Any

from torch import Tensor, nn

from ptcollect.adapters.checks.comparison import Comparison
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.optimizer_steps import StepListener, list_parameters
from ptcollect.adapters.parameters.optimizer_state import iterate_state
from ptcollect.errors import TreeMismatchError
from ptcollect.foundation.torch_internals.models import is_ignored_by_ddp
from ptcollect.foundation.torch_internals.optimizers import get_local_optimizer

_listeners: weakref.WeakKeyDictionary[Any, _Leftover] = weakref.WeakKeyDictionary()


def watch_leftover_state(
    optimizers: Collection[Any], model: nn.Module, owner: str, ranks: frozenset[int], averaged: Collection[str]
) -> None:
    """Raise at the next step of `optimizers` if they apply averaged gradients with state that differs between ranks.

    The state keys in `averaged` are exempt.
    """
    state = (each for optimizer in optimizers for each in iterate_state(get_local_optimizer(optimizer)))
    if entries := [(key, value) for _, key, value in state if value.dim() and key not in averaged]:
        _listeners.update(dict.fromkeys(optimizers, _Leftover(model, owner, ranks, entries)))
    else:
        for optimizer in optimizers:
            _listeners.pop(optimizer, None)


def has_leftover_state(optimizer: Any) -> bool:
    """Return whether `optimizer` still has rank-specific state from local steps under a pipeline since removed."""
    return optimizer in _listeners and _listeners[optimizer].is_in(optimizer)


class _Leftover(StepListener):
    def __init__(self, model: nn.Module, owner: str, ranks: frozenset[int], entries: list[tuple[str, Tensor]]) -> None:
        super().__init__()
        self._model = weakref.ref(model)  # FSDP2 is found only through its modules
        self._owner, self._ranks, self._keys = owner, ranks, sorted({key for key, _ in entries})
        self._comparison = Comparison(ranks, "optimizer state")
        self._entries = weakref.WeakValueDictionary({id(value): value for _, value in entries})

    def follows(self, optimizer: Any) -> bool:
        return _listeners.get(optimizer) is self

    def is_in(self, optimizer: Any) -> bool:
        """Return whether `optimizer` still holds the state tensors from local steps; a clear or load removes them."""
        return any(id(value) in self._entries for _, _, value in iterate_state(get_local_optimizer(optimizer)))

    def before_step(self, optimizer: Any) -> None:
        if not self.is_in(optimizer):
            del _listeners[optimizer]
            return
        if self._averages_gradients(optimizer) and self._differs(optimizer):
            raise TreeMismatchError(
                f"the optimizer state differs between ranks since {self._owner}, so the replicas would drift apart "
                f"although their gradients are averaged; build a new optimizer after remove(), or pass "
                f"optimizer_state={self._keys} to attach and call finish() before remove()"
            )
        self.stop()

    def _averages_gradients(self, optimizer: Any) -> bool:
        params = {str(index): param for index, param in enumerate(list_parameters(optimizer))}
        layout = ModelLayout(params, self._model())
        averagers = [wrapper.averages for wrapper in layout.wrappers if wrapper.is_running]
        averagers += [claim.ranks for claim in layout.claims if claim.level != "weights"]
        return any(self._ranks <= ranks for ranks in averagers)

    def _differs(self, optimizer: Any) -> bool:
        """Return whether the state still differs between ranks. The loop may have averaged it in place."""
        state = iterate_state(get_local_optimizer(optimizer))
        shared = [(key, value) for param, key, value in state if not is_ignored_by_ddp(param)]
        entries = {f"{index} {key}": value for index, (key, value) in enumerate(shared) if id(value) in self._entries}
        return self._comparison.find_difference("step", entries) is not None
