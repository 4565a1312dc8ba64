"""An external module for verl that lets its FSDP2 engine run on CPUs."""

from types import SimpleNamespace

import torch
from verl.plugin.platform.platform_cuda import PlatformCUDA
from verl.plugin.platform.platform_manager import set_platform


class CpuPlatform(PlatformCUDA):
    device_name = "cpu"
    device_module = SimpleNamespace(
        is_available=lambda: False,
        current_device=lambda: "cpu",
        empty_cache=lambda: None,
        memory_allocated=lambda: 0,
        memory_reserved=lambda: 0,
        mem_get_info=lambda: (0, 0),
    )

    def current_device(self):
        return "cpu"


set_platform(CpuPlatform())
torch.Tensor.pin_memory = lambda tensor: tensor  # verl pins the reference model, which needs a GPU
