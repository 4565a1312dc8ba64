"""One rank of the torchtitan benchmark: runs examples/torchtitan_train.py, and records the results."""

from __future__ import annotations

import os
import signal
import warnings
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.config import ConfigLoader
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.train import Trainer, main
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

from benchmarks.cluster.titan_launches import ACCUMULATION, KILL_STEP, LAYOUTS, SAVE_STEP, STEPS, Launch, Record
from benchmarks.faults.two_nodes import NODES, read_sent_bytes

SCRIPT = Path(__file__).resolve().parents[2] / "examples" / "torchtitan_train.py"
TOKENS = 16  # of a micro-batch
LAYERS = 2


def read_script(sync: str) -> str:
    """Return the example script, with `sync` as its pipeline."""
    before, after = SCRIPT.read_text().split('"sqrt8"')
    return before + repr(sync) + after


def build_config(launch: Launch, root: Path, rank: int) -> Trainer.Config:
    """Return torchtitan's debug recipe with fewer layers and tokens. Its loss, optimizer and dtypes are unchanged."""
    shards, pp_ranks = LAYOUTS[launch.layout]
    parallelism = ParallelismConfig(
        data_parallel_replicate_degree=len(NODES),
        data_parallel_shard_degree=shards,
        pipeline_parallel_degree=pp_ranks,
        pipeline_parallel_schedule="Interleaved1F1B",
        num_pp_microbatches=pp_ranks,
    )
    config = llama3_debugmodel(TOKENS, parallelism=parallelism)
    config.dump_folder = str(launch.get_folder(root))
    config.model.layers = config.model.layers[:LAYERS]
    config.model.local_compile_regions = []
    config.training.steps = STEPS
    config.training.num_tokens_per_microbatch_per_dp_rank = TOKENS
    config.training.num_tokens_per_train_step = ACCUMULATION * TOKENS * len(NODES) * shards * pp_ranks
    config.debug.seed = 0
    if launch.kind != "whole":
        excluded = [f"sync_{rank % pp_ranks}_0"] if launch.kind == "control" else []
        config.checkpointer = CheckpointManager.Config(
            interval=SAVE_STEP, load_only=launch.kind != "killed", exclude_from_loading=excluded
        )
    return config


def record_steps(record: Record, is_killed: bool) -> None:
    """Patch torchtitan's trainer to store its losses, bytes sent, first gradients and final weights in `record`.

    If `is_killed`, the process sends itself SIGKILL after step `KILL_STEP`.
    """
    train_step = Trainer.train_step

    def take_recorded_step(trainer: Trainer, data_iterator: Any) -> None:
        train_step(trainer, data_iterator)
        engine, step = trainer.engine, trainer.engine.num_completed_steps
        record["losses"][step] = max(engine.loss.item(), 0.0)  # negative on ranks without the last stage
        dist.barrier()  # none of this step's bytes is still to be sent
        record["sent_bytes"][step] = read_sent_bytes(os.environ["GLOO_SOCKET_IFNAME"])
        dist.barrier()  # and none of the next step's is counted
        if is_killed and step == KILL_STEP:
            os.kill(os.getpid(), signal.SIGKILL)
        params = [param for part in engine.model_parts for param in part.parameters()]
        if step == 1:
            record["gradients"] = torch.cat([param.grad.to_local().flatten() for param in params])
        if step == STEPS:
            record["weights"] = torch.cat([param.detach().to_local().flatten() for param in params])

    Trainer.train_step = take_recorded_step


def train(launch: Launch, root: Path, rank: int) -> None:
    """Run the example script or the unmodified trainer, and save this rank's results."""
    record = Record(losses={}, sent_bytes={}, weights=torch.empty(0), gradients=torch.empty(0), warnings=[])
    record_steps(record, launch.kind == "killed")
    os.chdir(root)  # the recipe names its assets by relative paths
    config = build_config(launch, root, rank)
    with warnings.catch_warnings(record=True) as caught, patch.object(ConfigLoader, "load", return_value=config):
        if launch.sync is None:
            main()
        else:
            exec(read_script(launch.sync), {"__name__": "__main__"})
    record["warnings"] = sorted({f"{warning.category.__name__}: {warning.message}" for warning in caught})
    torch.save(record, launch.get_record(root, rank))
