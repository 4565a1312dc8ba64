"""One rank of `titan`: torchtitan's trainer, with the lines of docs/frameworks.md and a recorder around it."""

from __future__ import annotations

import os
import signal
import warnings
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor
from torchtitan.config import ConfigManager, JobConfig
from torchtitan.tools.logging import init_logger
from torchtitan.train import Trainer

import ptcollect as pc
from benchmarks.cluster.titan_launches import KILL_STEP, LAYOUTS, SAVE_STEP, STEPS, Launch, Record
from benchmarks.faults.two_nodes import read_sent_bytes


def define_trainer(sync: str) -> type[Trainer]:
    """Return the class that docs/frameworks.md shows."""

    class SyncTrainer(Trainer):
        def __init__(self, job_config: JobConfig) -> None:
            super().__init__(job_config)
            handle = pc.attach(sync, self.model_parts[0], self.optimizers.optimizers)
            self.checkpointer.states["sync"] = handle

    return SyncTrainer


def add_recorder(trainer_class: type[Trainer], record: Record, is_killed: bool) -> type[Trainer]:
    """Return a subclass that fills `record`. If `is_killed`, it sends itself SIGKILL after `KILL_STEP`."""

    class RecordedTrainer(trainer_class):
        def forward_backward_step(self, **batch: Any) -> Tensor:
            loss = super().forward_backward_step(**batch)
            record["losses"][self.step] = loss.item()
            return loss

        def train_step(self, data_iterator: Any) -> None:
            super().train_step(data_iterator)
            dist.barrier()  # none of this step's bytes is still to be sent
            record["sent_bytes"][self.step] = read_sent_bytes(os.environ["GLOO_SOCKET_IFNAME"])
            dist.barrier()  # and none of the next step's is counted
            if is_killed and self.step == KILL_STEP:
                os.kill(os.getpid(), signal.SIGKILL)
            if self.step == STEPS:
                record["weights"] = flatten_local_weights(self.model_parts[0])

    return RecordedTrainer


def flatten_local_weights(model: torch.nn.Module) -> Tensor:
    shards = [param.to_local() if isinstance(param, DTensor) else param for param in model.parameters()]
    return torch.cat([shard.detach().flatten() for shard in shards])


def format_options(launch: Launch, root: Path) -> list[str]:
    """Return torchtitan's command line."""
    replicas, shards = LAYOUTS[launch.layout]
    settings = {
        "job.dump_folder": launch.get_folder(root),
        "model.name": "llama3",
        "model.flavor": "debugmodel",
        "model.hf_assets_path": root / "tokenizer",
        "training.dataset": "c4_test",
        "training.dataset_path": root / "dataset",
        "training.steps": STEPS,
        "training.local_batch_size": 1,
        "training.seq_len": 32,
        "lr_scheduler.warmup_steps": 2,
        "activation_checkpoint.mode": "none",
        "parallelism.data_parallel_replicate_degree": replicas,
        "parallelism.data_parallel_shard_degree": shards,
        "checkpoint.interval": SAVE_STEP,
        "debug.seed": 0,
    }
    checkpoints = {
        "whole": [],
        "killed": ["--checkpoint.enable"],
        "resumed": ["--checkpoint.enable", "--checkpoint.load_only"],
        "control": ["--checkpoint.enable", "--checkpoint.load_only", "--checkpoint.exclude_from_loading=sync"],
    }
    return [f"--{name}={value}" for name, value in settings.items()] + checkpoints[launch.kind]


def train(launch: Launch, root: Path) -> None:
    """Train as torchtitan's `main` does, and write this rank's record."""
    record = Record(losses={}, sent_bytes={}, weights=torch.empty(0), warnings=[])
    trainer_class = Trainer if launch.sync is None else define_trainer(launch.sync)
    init_logger()
    job_config = ConfigManager().parse_args(format_options(launch, root))
    with warnings.catch_warnings(record=True) as caught:
        trainer = add_recorder(trainer_class, record, launch.kind == "killed")(job_config)
        trainer.train()
        trainer.close()
    dist.destroy_process_group()
    record["warnings"] = sorted({f"{warning.category.__name__}: {warning.message}" for warning in caught})
    torch.save(record, launch.get_record(root, int(os.environ["RANK"])))
