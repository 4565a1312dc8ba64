"""An experiment that shows whether an optimizer computes the weights from its state alone, as dual averaging does.

The weights of a run cannot show that: an optimizer that converges within a step also returns to where it was.
"""

from __future__ import annotations

import copy
import inspect
from typing import Any

import torch
from torch import Tensor

from ptcollect.adapters.optimizer_steps import list_parameters


def ignores_weights(optimizer: Any) -> bool:
    """Return whether a step on zero gradients takes two different sets of weights to exactly the same values.

    The steps run on copies of `optimizer` and its parameters, so call this only on a suspicion.
    """
    if type(optimizer).__module__.startswith("torch."):
        return False
    try:
        first, second = (_step_copy(optimizer, is_moved=is_moved) for is_moved in (False, True))
    except Exception:  # it may need more than gradients, or more memory than is free
        return False
    return bool(first) and all(map(torch.equal, first, second))


@torch.no_grad()
def _step_copy(optimizer: Any, *, is_moved: bool) -> list[Tensor]:
    """Step a copy of `optimizer`, and return its trained parameters on the host."""
    # Hooks, and a scheduler's wrapper of `step`, refer to the original.
    hooks = {name: type(value)() for name, value in vars(optimizer).items() if name.endswith("_hooks")}
    attributes = {name: value for name, value in vars(optimizer).items() if name != "step"} | hooks
    twin = object.__new__(type(optimizer))  # an optimizer's own deep copy drops the attributes of a subclass
    vars(twin).update(copy.deepcopy(attributes, {id(optimizer): twin}))
    params = [param for param in list_parameters(twin) if param.requires_grad]
    for param in params:
        param.grad = torch.zeros_like(param)
        if is_moved:
            param.neg_().sub_(1)  # neither a multiple nor a shift, which normalizing or centering would take back
    step = inspect.unwrap(type(optimizer).step)
    closures = [lambda: torch.zeros(())] if "closure" in inspect.signature(step).parameters else []
    step(twin, *closures)
    return [param.detach().cpu() for param in params]
