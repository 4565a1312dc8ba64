"""One rank of `finetune_nodes`: runs `examples/finetune.py` unchanged, and records the node's sent bytes per step.

    torchrun ... -m benchmarks.cluster.finetune_rank {ddp,example} ARGUMENTS

The example always attaches a pipeline, so ``ddp`` replaces its callback by one that does nothing.
"""

from __future__ import annotations

import json
import os
import runpy
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist
from accelerate import Accelerator
from transformers import TrainerCallback, trainer

from benchmarks.faults.two_nodes import EXAMPLE, read_sent_bytes
from ptcollect.integrations import transformers as integration


class PlainDdp(TrainerCallback):
    """Stands in for `SyncCallback`, and leaves the gradients to DDP."""

    handle = SimpleNamespace(metrics=Counter)  # the example prints some, which are all zero

    def __init__(self, *_: Any, **__: Any) -> None:
        pass


class Recorder(TrainerCallback):
    """Writes the bytes that the node had sent at each step, and the training loss, to the output folder."""

    def __init__(self) -> None:
        self._sent_bytes: list[int] = []

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        dist.barrier()  # every rank has its gradients, so none of this step's bytes is still to be sent
        if state.is_local_process_zero:
            self._sent_bytes.append(read_sent_bytes(os.environ["GLOO_SOCKET_IFNAME"]))

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.is_local_process_zero:
            record = {"sent_bytes": self._sent_bytes, "training_loss": state.log_history[-1]["train_loss"]}
            Path(args.output_dir, "record.json").write_text(json.dumps(record))


def exit_after_training(accelerator: Any) -> None:
    """Exit the process without cleanup, because plain DDP can deadlock when it frees its gloo group."""
    accelerator.wait_for_everyone()
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    if sys.argv.pop(1) == "ddp":
        integration.SyncCallback, Accelerator.end_training = PlainDdp, exit_after_training
    trainer.DEFAULT_CALLBACKS.append(Recorder)
    runpy.run_path(str(EXAMPLE), run_name="__main__")
