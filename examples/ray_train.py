"""Fine-tune a language model with the Hugging Face Trainer on Ray Train, and resume it if a worker dies.

    python examples/ray_train.py book.txt --storage /mnt/shared/runs --workers 2
    python examples/ray_train.py book.txt --storage s3://bucket/runs --sync "recipes.diloco(50)" --gpus

It joins the cluster that RAY_ADDRESS names. The nodes need no shared disk besides --storage, where Ray merges their
files into one checkpoint. Needs `pip install "ray[train]" transformers accelerate`, and ptcollect on every node.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import ray.train
import torch
from ray.train.huggingface.transformers import RayTrainReportCallback, prepare_trainer
from ray.train.torch import TorchTrainer
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

from ptcollect.integrations.transformers import SyncCallback


def train_on_worker(config: dict[str, Any]) -> None:
    """Train from Ray's latest checkpoint, if there is one."""
    if not config["gpus"]:
        os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"  # older Trainers cannot load optimizer state to "cpu:0"
    tokens = AutoTokenizer.from_pretrained(config["model"])(config["text"], verbose=False)["input_ids"]
    sequences = torch.tensor(tokens).unfold(0, config["length"], config["length"])
    with ExitStack() as stack:
        arguments = TrainingArguments(
            stack.enter_context(tempfile.TemporaryDirectory()),  # on this node's disk
            use_cpu=not config["gpus"],
            max_steps=config["steps"],
            save_steps=config["save_steps"],
            per_device_train_batch_size=config["batch_size"],
            ddp_find_unused_parameters=False,
        )
        trainer = Trainer(
            AutoModelForCausalLM.from_pretrained(config["model"], dtype=torch.float32),
            arguments,
            train_dataset=[{"input_ids": sequence, "labels": sequence} for sequence in sequences],
            callbacks=[SyncCallback(config["sync"]), RayTrainReportCallback(), *config["callbacks"]],
        )
        folder = None
        if checkpoint := ray.train.get_checkpoint():
            folder = str(Path(stack.enter_context(checkpoint.as_directory()), RayTrainReportCallback.CHECKPOINT_NAME))
        prepare_trainer(trainer).train(resume_from_checkpoint=folder)


def parse_arguments(arguments: list[str] | None = None) -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, help="a UTF-8 text file")
    parser.add_argument("--storage", required=True, help="a folder or URL that all nodes can write to")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or folder (default: %(default)s)")
    parser.add_argument("--sync", default="sqrt8", help='a pipeline, or "off" for none (default: %(default)s)')
    parser.add_argument("--workers", type=int, default=2, help="ranks (default: %(default)s)")
    parser.add_argument("--gpus", action="store_true", help="give each worker a GPU")
    parser.add_argument("--steps", type=int, default=500, help="optimizer steps (default: %(default)s)")
    parser.add_argument("--save-steps", type=int, default=100, help="steps per checkpoint (default: %(default)s)")
    parser.add_argument("--batch-size", type=int, default=4, help="sequences per rank (default: %(default)s)")
    parser.add_argument("--length", type=int, default=128, help="tokens per sequence (default: %(default)s)")
    return parser.parse_args(arguments)


def fit(args: argparse.Namespace, *callbacks: Any) -> ray.train.Result:
    """Run the job on the cluster, with further `callbacks` for the Trainer."""
    config = vars(args) | {"text": args.text.read_text(encoding="utf-8"), "callbacks": callbacks}
    return TorchTrainer(
        train_on_worker,
        train_loop_config=config,
        scaling_config=ray.train.ScalingConfig(num_workers=args.workers, use_gpu=args.gpus),
        run_config=ray.train.RunConfig(
            storage_path=args.storage,
            failure_config=ray.train.FailureConfig(max_failures=3),
            checkpoint_config=ray.train.CheckpointConfig(num_to_keep=2),
        ),
    ).fit()


if __name__ == "__main__":
    print(f"The last checkpoint is {fit(parse_arguments()).checkpoint.path}")
