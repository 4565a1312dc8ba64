"""Lets torchtitan 0.2.2 run on CPUs. Nothing here concerns ptcollect, and the unmodified baseline needs all of it."""

from __future__ import annotations

import importlib
import sys
from types import SimpleNamespace
from unittest.mock import Mock, patch

import torch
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
    """Switch off FSDP's division as torchtitan does, but without PREMUL_SUM, which gloo lacks."""
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_gradient_divide_factor(1.0)
            module.set_force_sum_reduction_for_comms(True)


def use_cpu() -> None:
    """Select the CPU, and with it gloo. Call this before importing torchtitan, whose modules copy the device type."""
    sys.modules["torchtitan.models.moe.kernels"] = Mock()  # imports Triton; the debug model has no experts
    with (
        patch("torch._utils._get_available_device_type", return_value="cpu"),
        patch("torch._utils._get_device_module", return_value=CpuDevice()),
    ):
        importlib.import_module("torchtitan.tools.utils")
    importlib.import_module("torchtitan.models.llama3.infra.parallelize").disable_fsdp_gradient_division = sum_gradients
