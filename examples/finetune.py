"""Fine-tune a causal language model on a text file, with the Hugging Face Trainer and a ptcollect pipeline.

    python examples/finetune.py book.txt
    torchrun --nproc-per-node 2 examples/finetune.py book.txt --sync "recipes.diloco(50)"

Repeat the command to resume an interrupted run. Each machine needs the text file and an output folder of its own.
Needs `pip install transformers accelerate`.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

import torch
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    PreTrainedTokenizerBase,
    Trainer,
    TrainingArguments,
    default_data_collator,
)

import ptcollect as pc
from ptcollect.integrations.transformers import SyncCallback, find_checkpoint


def parse_arguments() -> argparse.Namespace:
    """Read the command line, and report mistakes before anything is downloaded."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, help="a UTF-8 text file")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or folder (default: %(default)s)")
    parser.add_argument("--sync", default="int8", metavar="TEXT", help="a pipeline for pc.parse (default: %(default)s)")
    parser.add_argument("--nodes", action="store_true", help="run the pipeline between machines, and DDP within each")
    parser.add_argument("--output", default="finetuned", help="for checkpoints and the model (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=500, help="optimizer steps (default: %(default)s)")
    parser.add_argument("--save-steps", type=int, default=100, help="steps per checkpoint (default: %(default)s)")
    parser.add_argument("--batch-size", type=int, default=4, help="sequences per rank (default: %(default)s)")
    parser.add_argument("--length", type=int, default=128, help="tokens per sequence (default: %(default)s)")
    parser.add_argument("--lr", type=float, default=5e-5, help="peak learning rate (default: %(default)s)")
    args = parser.parse_args()
    if not args.text.is_file():
        parser.error(f"there is no text file {args.text}")
    if min(args.steps, args.save_steps, args.batch_size) < 1 or args.length < 2:
        parser.error("--steps, --save-steps and --batch-size must be at least 1, and --length at least 2")
    try:
        args.sync = pc.parse(args.sync)
    except (pc.PipelineError, TypeError, ValueError) as error:
        parser.error(f"--sync: {error}")
    return args


def read_sequences(
    path: Path, tokenizer: PreTrainedTokenizerBase, length: int, minimum: int
) -> list[dict[str, torch.Tensor]]:
    """Cut the text into sequences of `length` tokens, and exit if there are fewer than `minimum`."""
    try:
        tokens = tokenizer(path.read_text(encoding="utf-8"), verbose=False)["input_ids"]
    except UnicodeDecodeError as error:
        sys.exit(f"{path} is not UTF-8 text: {error}")
    if len(tokens) < minimum * length:
        sys.exit(
            f"{path} is too short: it has {len(tokens)} tokens, and one step takes {minimum * length}; "
            "use a longer text, or lower --batch-size or --length"
        )
    sequences = torch.tensor(tokens).unfold(0, length, length)
    return [{"input_ids": sequence, "labels": sequence} for sequence in sequences]  # the model shifts the labels


def main() -> None:
    """Train or resume, save the model, and print what the synchronization cost."""
    args = parse_arguments()
    use_cpu = not torch.cuda.is_available()
    if use_cpu:
        # Otherwise a rank's device is "cpu:0", to which older Trainers fail to load the optimizer state.
        os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    training_args = TrainingArguments(  # joins the process group under torchrun: NCCL on GPUs, gloo on CPUs
        args.output,
        use_cpu=use_cpu,
        max_steps=args.steps,
        learning_rate=args.lr,
        per_device_train_batch_size=args.batch_size,
        logging_steps=min(10, args.steps),
        save_steps=args.save_steps,
        save_total_limit=1,
        save_on_each_node=True,  # no shared disk is needed
        ddp_find_unused_parameters=False,
    )
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    sequences = read_sequences(args.text, tokenizer, args.length, args.batch_size * training_args.world_size)
    checkpoint = find_checkpoint(args.output)  # the newest one that is complete on all machines, or None
    model = AutoModelForCausalLM.from_pretrained(checkpoint or args.model, dtype=torch.float32)

    callback = SyncCallback(args.sync, group="nodes" if args.nodes else None)
    trainer = Trainer(
        model,
        training_args,
        train_dataset=sequences,
        data_collator=default_data_collator,  # no padding, so the tokenizer needs no pad token
        processing_class=tokenizer,
        callbacks=[callback],
    )
    if checkpoint and int(checkpoint.rpartition("-")[2]) >= args.steps:  # the Trainer would take one more step
        summary = f"{checkpoint} needs no more training; raise --steps to continue"
    else:
        trainer.accelerator.print(f"Resuming from {checkpoint}" if checkpoint else f"Starting from {args.model}")
        trainer.train(resume_from_checkpoint=checkpoint)
        loss = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry][-1]
        metrics = callback.handle.metrics()  # of this rank, since the process started
        summary = f"loss {loss:.4f}, sent {metrics['bytes']:,.0f} bytes, waited {metrics['seconds_waited']:.1f} s"
    trainer.save_model()
    trainer.accelerator.print(f"Saved to {args.output}: {summary}")
    trainer.accelerator.end_training()


if __name__ == "__main__":
    main()
