"""Patches that let torchtitan 0.4.0 run on CPUs. They are unrelated to ptcollect, and the baseline needs them too."""

from __future__ import annotations

import importlib
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.distributed.fsdp import FSDPModule


class CpuDevice:
    """`torch.cpu`, with the memory statistics that torchtitan logs."""

    set_device = staticmethod(torch.cpu.set_device)
    synchronize = staticmethod(torch.cpu.synchronize)

    def current_device(self) -> int:
        return 0

    def get_device_name(self, device: torch.device) -> str:
        return "cpu"

    def get_device_properties(self, device: torch.device) -> SimpleNamespace:
        return SimpleNamespace(total_memory=1)

    def memory_stats(self, device: torch.device) -> dict[str, int]:
        return {}

    def reset_peak_memory_stats(self) -> None:
        pass

    def empty_cache(self) -> None:
        pass


def sum_gradients(model: torch.nn.Module) -> None:
    """Make FSDP sum gradients instead of averaging them, as torchtitan does, but without PREMUL_SUM (not in gloo)."""
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_gradient_divide_factor(1.0)
            module.set_force_sum_reduction_for_comms(True)


def attend_within_documents(
    query: Tensor, key: Tensor, value: Tensor, starts: Tensor, *_: Any, scale: float | None, **options: Any
) -> Tensor:
    """Replace causal `varlen_attn`, which has no CPU kernel. The shapes are (tokens, heads, features)."""
    documents = torch.bucketize(torch.arange(len(query)), starts, right=True)
    mask = (documents[:, None] == documents).tril()
    inputs = [tensor.transpose(0, 1) for tensor in (query, key, value)]
    return F.scaled_dot_product_attention(*inputs, mask, scale=scale, enable_gqa=True).transpose(0, 1).contiguous()


def multiply_as(left: Tensor, right: Tensor, dtype: torch.dtype) -> Tensor:
    """The CPU kernel of ``mm(out_dtype=...)``, which torch lacks."""
    return left.to(dtype) @ right.to(dtype)


def add_product_as(total: Tensor, left: Tensor, right: Tensor, dtype: torch.dtype, **options: Any) -> Tensor:
    """The CPU kernel of ``addmm(out_dtype=..., out=...)``, which torch lacks."""
    return torch.addmm(total, left.to(dtype), right.to(dtype), **options)


def use_cpu() -> None:
    """Select the CPU, and with it gloo. Call this before importing torchtitan, whose modules copy the device type."""
    torch.library.impl("aten::mm.dtype", "cpu", multiply_as)
    torch.library.impl("aten::addmm.dtype_out", "cpu", add_product_as)
    with (
        patch("torch._utils._get_available_device_type", return_value="cpu"),
        patch("torch._utils._get_device_module", return_value=CpuDevice()),
    ):
        importlib.import_module("torchtitan.tools.utils")
    importlib.import_module("torchtitan.distributed.fsdp").disable_fsdp_gradient_division = sum_gradients
    importlib.import_module("torchtitan.models.common.attention.attention").varlen_attn = attend_within_documents
