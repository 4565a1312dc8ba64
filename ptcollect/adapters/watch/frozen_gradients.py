"""A warning about gradients that `sync_grads` skips, because their parameters were frozen after backward."""

from __future__ import annotations

from typing import Any

from torch.utils.weak import WeakIdKeyDictionary

from ptcollect.errors import warn_caller
from ptcollect.foundation.leaves.gradients import are_zero
from ptcollect.foundation.leaves.tree import Leaves

# By a model's first parameter: the number of calls with a frozen gradient, or None after the warning.
_calls: Any = WeakIdKeyDictionary()


def warn_of_frozen_gradients(params: Leaves) -> None:
    """Warn once if a frozen parameter has a nonzero gradient, which optimizers apply regardless."""
    grads = {name: param.grad for name, param in params.items() if not param.requires_grad and param.grad is not None}
    if not grads:
        return
    first = next(iter(params.values()))
    if (calls := _calls.get(first, 0)) is None:
        return
    calls = _calls[first] = calls + 1
    # zero_grad(set_to_none=False) keeps zeros for good. Reading them waits for the device, so the intervals double.
    if calls.bit_count() > 1:
        return
    if (name := next((name for name, grad in grads.items() if not are_zero([grad])), None)) is not None:
        _calls[first] = None
        warn_caller(
            f"sync_grads: parameter {name!r} is frozen, so its nonzero gradient is not averaged. If an optimizer "
            "applies that gradient, the replicas drift apart. Call requires_grad_(True) before sync_grads, or set "
            ".grad to None if the gradient is no longer needed",
            RuntimeWarning,
        )
