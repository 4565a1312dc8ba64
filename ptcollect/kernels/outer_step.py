"""Python binding of the fused CPU kernel for the outer optimizer's SGD step with momentum (outer_step.c)."""

from __future__ import annotations

from ctypes import Structure, c_float, c_int32, c_void_p

import torch
from torch import Tensor

from ptcollect.foundation.leaves.traced import may_have_derivative
from ptcollect.kernels.dispatch import has_kernels
from ptcollect.kernels.library import declare, run_kernel
from ptcollect.kernels.pool import allocate
from ptcollect.kernels.row import Segments

_GRAIN = 1 << 18  # elements that are worth a thread


class _OuterStep(Structure):
    _fields_ = (
        *declare(c_void_p, "gradient param momentum new_param new_momentum"),
        *declare(c_float, "lr decay"),
        *declare(c_int32, "is_nesterov overwrites_gradient"),
    )


def try_outer_step(
    gradient: Tensor, param: Tensor, momentum: Tensor | None, lr: float, decay: float, *, nesterov: bool, donated: bool
) -> tuple[Tensor, Tensor | None] | None:
    """Return the parameter and the momentum after a step of SGD, or None without a kernel.

    A `donated` gradient is overwritten with a copy of the new parameter.
    """
    inputs = [gradient, param] if momentum is None else [gradient, param, momentum]
    fits = param.is_cpu and param.dtype == torch.float32 and all(x.shape == param.shape for x in inputs)
    if not fits or not has_kernels(param.device):
        return None
    if any(map(may_have_derivative, inputs)) or Segments(inputs).addresses is None:
        return None
    new_param = allocate(param.numel(), param.dtype, param.device).view(param.shape)
    new_momentum = None if momentum is None else allocate(param.numel(), param.dtype, param.device).view(param.shape)
    pointers = (None if x is None else x.data_ptr() for x in (gradient, param, momentum, new_param, new_momentum))
    run_kernel("outer_step", _OuterStep(*pointers, lr, decay, nesterov, donated), param.numel(), _GRAIN)
    return new_param, new_momentum
