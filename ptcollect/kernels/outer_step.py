"""Python binding of the fused CPU kernel for the outer optimizer's SGD step with momentum (outer_step.c)."""

from __future__ import annotations

from ctypes import Structure, c_float, c_int32, c_void_p
from operator import attrgetter

import torch
from torch import Tensor

from ptcollect.foundation.torch_internals.func import in_forward_ad
from ptcollect.kernels.dispatch import has_kernels
from ptcollect.kernels.library import declare, run_kernel
from ptcollect.kernels.pool import MIN_BYTES, allocate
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
    if not can_run_outer_steps([gradient], [param], [] if momentum is None else [momentum]):
        return None
    return run_outer_step(gradient, param, momentum, lr, decay, nesterov=nesterov, donated=donated)


def can_run_outer_steps(gradients: list[Tensor], params: list[Tensor], momenta: list[Tensor]) -> bool:
    """Return whether the kernel takes all of `params`. `momenta` is empty without momentum."""
    if not (params[0].is_cpu and params[0].dtype == torch.float32 and has_kernels(params[0].device)):
        return False
    shapes, inputs = list(map(Tensor.size, params)), [*params, *gradients, *momenta]
    if any(list(map(Tensor.size, others)) != shapes for others in (gradients, momenta) if others):
        return False
    may_have_derivative = in_forward_ad() or any(map(attrgetter("requires_grad"), inputs))
    return not may_have_derivative and Segments(inputs).addresses is not None


def run_outer_step(
    gradient: Tensor, param: Tensor, momentum: Tensor | None, lr: float, decay: float, *, nesterov: bool, donated: bool
) -> tuple[Tensor, Tensor | None]:
    """Like `try_outer_step`, for tensors that `can_run_outer_steps` has accepted."""
    new_param, new_momentum = _allocate_like(param), None if momentum is None else _allocate_like(param)
    pointers = [None if x is None else x.data_ptr() for x in (gradient, param, momentum, new_param, new_momentum)]
    run_kernel("outer_step", _OuterStep(*pointers, lr, decay, nesterov, donated), param.numel(), _GRAIN)
    return new_param, new_momentum


def _allocate_like(param: Tensor) -> Tensor:
    if param.nbytes < MIN_BYTES:
        return torch.empty_like(param, memory_format=torch.contiguous_format)
    return allocate(param.numel(), param.dtype, param.device).view(param.shape)
