"""Installs the emulated GPUs at the end of `import torch`, through the entry point that build.mk declares."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

import torch

from tests.cuda.standins import findings, triton_values


def install() -> None:
    """Make CUDA operators and Triton kernels compute their results on the CPU, and start logging detected problems."""
    ctypes.CDLL(str(Path(os.environ["STANDIN_BUILD"], "aten.so"))).standin_override_aten()
    findings.start_listening()
    triton_values.install()
    # These have no CPU kernel that could compute their values.
    torch._C._set_cudnn_enabled(False)
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
