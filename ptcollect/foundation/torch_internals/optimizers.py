"""Wrappers of the private optimizer and GradScaler APIs that the adapters use."""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any

from torch.amp import GradScaler, grad_scaler
from torch.optim import Optimizer

from ptcollect.foundation.heap import list_instances

_OPTIMIZER_FILE = Optimizer.__init__.__code__.co_filename


def list_running_steps() -> list[Any] | None:
    """Return the optimizers whose ``step`` is running on this thread, innermost first.

    Returns None within torch's ``get_state_dict`` and ``set_state_dict``, which step only to create the state.
    """
    running = []
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        code = frame.f_code
        if code.co_name == "_init_optim_state":
            return None
        if code.co_name == "wrapper" and code.co_filename == _OPTIMIZER_FILE:  # it runs the hooks
            running.append(frame.f_locals.get("self"))
        frame = frame.f_back
    return running


def runs_step_hooks(optimizer: Any) -> bool:
    """Return whether ``optimizer.step`` runs torch's hooks; a wrapper that skips ``Optimizer.__init__`` does not."""
    return getattr(getattr(type(optimizer), "step", None), "hooked", False)


def has_step_pre_hooks(optimizer: Any) -> bool:
    """Return whether `optimizer` has hooks of its own that run before its step, and after the global ones."""
    return bool(getattr(optimizer, "_optimizer_step_pre_hooks", None))


def is_zero(optimizer: Any) -> bool:
    """Return whether `optimizer` is a ZeroRedundancyOptimizer, without the slow import of that class."""
    return isinstance(optimizer, getattr(sys.modules.get("torch.distributed.optim"), "ZeroRedundancyOptimizer", ()))


def get_local_optimizer(optimizer: Any) -> Any:
    """Return the inner optimizer of a ZeroRedundancyOptimizer, or any other `optimizer` unchanged.

    The inner optimizer holds this rank's state; the wrapper's state is empty. The wrapper's current hyperparameters are
    first copied to the inner optimizer.
    """
    if not is_zero(optimizer):
        return optimizer
    optimizer._sync_param_groups(optimizer.param_groups, optimizer.optim.param_groups)
    return optimizer.optim


def load_local_state(optimizer: Any, state_dict: Any) -> None:
    """Load the state dict of `get_local_optimizer` into `optimizer`."""
    get_local_optimizer(optimizer).load_state_dict(state_dict)
    if is_zero(optimizer):
        optimizer._sync_param_groups(optimizer.optim.param_groups, optimizer.param_groups)


def _count_enabled_scalers() -> int:
    """Each holds a reference to this function, as do its module and the argument of ``getrefcount``."""
    return sys.getrefcount(grad_scaler._refresh_per_optimizer_state) - 2


def find_used_scalers() -> list[Any]:
    """Search the heap for the GradScalers that have scaled a loss."""
    found = list_instances(GradScaler, at_least=_count_enabled_scalers())
    return [each for each in found if getattr(each, "_scale", None) is not None]


def find_active_scalers() -> list[Any]:
    """Return `find_used_scalers`, or none between ``unscale_`` and ``update``, when the gradients are not scaled."""
    scalers = find_used_scalers()
    stages = [state["stage"].name for each in scalers for state in getattr(each, "_per_optimizer_states", {}).values()]
    return scalers if set(stages) <= {"READY"} else []
