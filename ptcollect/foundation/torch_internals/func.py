"""Detects and suspends `torch.func` transforms, and detects forward-mode AD and tracing, through private APIs."""

from __future__ import annotations

import torch
from torch import Tensor
from torch._functorch.pyfunctorch import temporarily_clear_interpreter_stack
from torch.autograd import forward_ad

_functorch = torch._C._functorch

in_transform = torch._C._are_functorch_transforms_active
"""Return whether a transform of `torch.func` is active."""


def may_be_traced() -> bool:
    """Return whether a transform, forward-mode AD or a dispatch mode is active. This runs at every call."""
    return in_transform() or forward_ad._current_level >= 0 or torch._C._len_torch_dispatch_stack() > 0


def in_forward_ad() -> bool:
    """Return whether tensors may carry tangents."""
    return forward_ad._current_level >= 0


def in_make_fx() -> bool:
    """Return whether `make_fx` is recording a graph."""
    return torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.PROXY) is not None


suspend_transforms = temporarily_clear_interpreter_stack
"""A context within which operations on plain tensors are hidden from `torch.func`."""


def list_layers(tensor: Tensor) -> list[Tensor]:
    """Return `tensor` as each active transform sees it; the last is the plain tensor, with all batch dims."""
    layers = [tensor]
    while _functorch.is_functorch_wrapped_tensor(layers[-1]):
        layers.append(_functorch.get_unwrapped(layers[-1]))
    return layers


def is_wrapped_for_derivative(tensor: Tensor) -> bool:
    """Return whether a running ``grad`` or ``jvp`` has wrapped `tensor`."""
    wrappers = filter(_functorch.is_gradtrackingtensor, list_layers(tensor))
    return not all(map(_functorch.is_dead_tensor_wrapper, wrappers))  # type: ignore[attr-defined]


def list_batch_levels(tensor: Tensor) -> set[int]:
    """Return the levels of the vmaps that batch `tensor`."""
    return {_functorch.maybe_get_level(layer) for layer in list_layers(tensor) if _functorch.is_batchedtensor(layer)}


is_zero_tensor = Tensor._is_zerotensor
"""Return whether a tensor is one of autograd's zeros, which have no memory."""


def in_fake_mode() -> bool:
    """Return whether new tensors are fake, as under ``torch.export``."""
    return torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE) is not None


class PlainSubclass(Tensor):
    """A subclass whose operations return plain tensors."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]


def list_stored_tensors(tensor: Tensor) -> dict[str, Tensor]:
    """Return the tensors that a wrapper such as a quantized weight consists of, by name; none for any other tensor."""
    if not hasattr(tensor, "__tensor_flatten__"):
        return {}
    return {name: getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]}
