"""The changes that let accelerate and the Trainer run FSDP, DeepSpeed and bf16 on CPUs. DDP needs none."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import torch


@contextmanager
def allow_fsdp() -> Iterator[None]:
    """Make accelerate apply an FSDP configuration as it does on GPUs. On CPUs it would silently use DDP."""
    from accelerate import DistributedType
    from accelerate.state import AcceleratorState, PartialState

    initialize = AcceleratorState.__init__

    def initialize_with_fsdp(state: Any, *args: Any, **kwargs: Any) -> None:
        initialize(state, *args, **kwargs)
        if (plugin := kwargs.get("fsdp_plugin")) is not None:
            state.distributed_type, state.fsdp_plugin = DistributedType.FSDP, plugin
            PartialState().distributed_type = DistributedType.FSDP
            state.device = PartialState().device = torch.device("cpu")  # FSDP1 rejects "cpu:0"
            if state.mixed_precision != "no":
                plugin.set_mixed_precision(state.mixed_precision)

    try:
        with mock.patch.object(AcceleratorState, "__init__", initialize_with_fsdp):
            yield
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)


def read_fsdp_environment(config_file: Path) -> dict[str, str]:
    """Return the FSDP variables that `accelerate launch --config_file` gives to its ranks on a machine with GPUs."""
    from accelerate.commands.launch import _validate_launch_command, launch_command_parser
    from accelerate.utils import prepare_multi_gpu_env

    options = ["--config_file", str(config_file), "--num_processes", "2", "--main_process_port", "0", "script.py"]
    arguments, *_ = _validate_launch_command(launch_command_parser().parse_args(options))
    return {name: value for name, value in prepare_multi_gpu_env(arguments).items() if "FSDP" in name}


def allow_deepspeed() -> None:
    """Make DeepSpeed run on CPUs, and communicate through gloo."""
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed

    deepspeed.ops.__compatible_ops__ = {}  # or it compiles an all-reduce through shared memory


def allow_bf16() -> None:
    """Make the Trainer accept bf16 under DeepSpeed, and LLaMA-Factory accept `pure_bf16`."""
    from transformers import training_args, utils

    training_args.is_torch_bf16_gpu_available = utils.is_torch_bf16_gpu_available = lambda: True
