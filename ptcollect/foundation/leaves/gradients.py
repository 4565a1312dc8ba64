"""Describing and writing the ``.grad`` of parameters."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from ptcollect.foundation.leaves.dtensors import local, wrap_like_dtensor
from ptcollect.foundation.leaves.dtypes import overwrite
from ptcollect.foundation.torch_internals import get_sparse_parts, reconnect_gradient_hooks
from ptcollect.foundation.torch_internals.hooks import own_hooks


def gradient_dtype(param: Tensor) -> torch.dtype:
    """Return the dtype in which autograd accumulates the gradient of `param`."""
    return (getattr(param, "grad_dtype", None) if param.is_leaf else None) or param.dtype


def gradient_template(param: Tensor) -> Tensor:
    """Return a tensor with the shape, dtype and device of the gradient of `param`, without allocating one."""
    data, dtype = (param if type(param) is torch.nn.Parameter else local(param)).detach(), gradient_dtype(param)
    return data if dtype == data.dtype else data.new_zeros((), dtype=dtype).expand(data.shape)


def make_hollow(param: Tensor, device: torch.device | str) -> Tensor:
    """Return zeros like `param` in the memory of one element. Unlike a view, they do not keep its storage alive."""
    return wrap_like_dtensor(torch.zeros((), dtype=param.dtype, device=device).expand(local(param).shape), param)


def on_gradient(param: Tensor, hook: Callable[[Tensor], None]) -> RemovableHandle | None:
    """Call `hook` after each accumulation into ``param.grad``, even if `param` is frozen now.

    Returns:
        The handle of the hook; None if `param` can never have a gradient.
    """
    trained = param.requires_grad
    if not trained and (param.is_inference() or not (param.is_floating_point() or param.is_complex())):
        return None
    param.requires_grad_()
    handle: RemovableHandle = param.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]  # torch's own
    own_hooks[handle.id] = hook
    reconnect_gradient_hooks(param)
    param.requires_grad_(trained)
    return handle


def with_gradients(params: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return those of `params` that have a gradient."""
    return {name: param for name, param in params.items() if param.grad is not None}


def are_zero(grads: Iterable[Tensor | None]) -> bool:
    """Return whether this rank's parts of all `grads` are zero or None. It stops reading at the first that is not."""
    return not any(_read_values(grad).any() for grad in grads if grad is not None)


def _read_values(grad: Tensor) -> Tensor:
    return get_sparse_parts(grad)[1] if grad.is_sparse else local(grad).detach()


@torch.no_grad()
def run_deferred(writes: list[Callable[[], None]]) -> None:
    """Run the deferred callbacks that write a pipeline call's results, and empty the list `writes`.

    Each callback is dropped as soon as it has run, which frees the compressed data that it holds.
    """
    writes.reverse()
    while writes:
        writes.pop()()


@torch.no_grad()
def write_gradients(params: Mapping[str, Tensor], grads: Mapping[str, Tensor | None]) -> None:
    """Store `grads` in `params`. Dense gradients are overwritten in place, so that views of them stay valid."""
    updates = []
    for name, new in grads.items():
        param = params[name]
        old = param.grad
        if new is None or new is old:
            continue
        if old is None or old.is_sparse or new.is_sparse:
            param.grad = wrap_like_dtensor(_match_layout(local(new), local(param)), param)
        elif not (type(old) is type(new) is Tensor and old.data_ptr() == new.data_ptr()):
            updates.append((param, old, local(new)))
    written = overwrite([local(old) for _, old, _ in updates], [new for _, _, new in updates])
    for (param, old, _), data in zip(updates, written, strict=True):
        if data is not old:
            param.grad = wrap_like_dtensor(data, old)


def _match_layout(grad: Tensor, param: Tensor) -> Tensor:
    """Return `grad` in the memory order of `param`, which autograd guarantees and fused optimizers rely on."""
    if grad.is_sparse or param.is_sparse or grad.stride() == param.stride():
        return grad
    like = torch.empty_strided(param.shape, param.stride(), device="meta")  # `param` may be of a subclass
    return torch.empty_like(like, dtype=grad.dtype, device=grad.device).copy_(grad)
