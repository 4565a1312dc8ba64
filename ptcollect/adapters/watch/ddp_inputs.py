"""Detects DDP inputs that require a gradient, a sign that the parameters' gradients will be discarded.

Examples are an adversarial attack and the generator step of a GAN.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from ptcollect.adapters.watch.step_state import StepState
from ptcollect.foundation.compiling import eager

_states: weakref.WeakKeyDictionary[nn.Module, weakref.ref[StepState]] = weakref.WeakKeyDictionary()


def watch_inputs(module: nn.Module, state: StepState) -> Callable[[], None]:
    """Register a forward pre-hook that detects inputs of `module` that require grad; return an undo function.

    Such an input tells `state` to expect backward passes whose parameter gradients are discarded.
    """
    _states[module] = weakref.ref(state)
    return module.register_forward_pre_hook(_inspect_inputs, with_kwargs=True).remove


@eager
def _inspect_inputs(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    state = _states[module]() if module in _states else None  # a copy has this hook too
    if state is not None and torch.is_grad_enabled():
        state.expects_discards |= any(isinstance(x, Tensor) and x.requires_grad for x in (*args, *kwargs.values()))
