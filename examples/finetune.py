"""Fine-tune a causal language model on a text file, with the Hugging Face Trainer and a ptcollect pipeline.

    python examples/finetune.py book.txt
    torchrun --nproc-per-node 2 examples/finetune.py book.txt --sync "recipes.diloco(50)"

Repeat the command to resume an interrupted run. Each machine needs the text file and an output folder of its own.
Needs `pip install transformers accelerate`.
"""

from __future__ import annotations

import argparse
import codecs
import json
import os
import sys
from pathlib import Path

import torch
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoTokenizer,
    PretrainedConfig,
    PreTrainedTokenizerBase,
    Trainer,
    TrainerCallback,
    TrainerControl,
    TrainerState,
    TrainingArguments,
    default_data_collator,
)

import ptcollect as pc
from ptcollect.integrations.transformers import SyncCallback, find_checkpoint


def parse_arguments() -> argparse.Namespace:
    """Read the command line, and report mistakes before anything is downloaded."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, help='UTF-8 or UTF-16 text, or a .jsonl file with a "text" field')
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or folder (default: %(default)s)")
    parser.add_argument("--sync", metavar="TEXT", help='a pipeline, or "off" for none (default for a new run: sqrt8)')
    parser.add_argument("--nodes", action="store_true", help="run the pipeline between machines, and DDP within each")
    parser.add_argument("--fp16", action="store_true", help="mixed precision with a GradScaler; needs a GPU")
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
    if args.fp16 and not torch.cuda.is_available():
        parser.error("--fp16 needs a GPU, and torch finds none")
    try:
        if args.sync is not None:
            build_callback(args)
    except (pc.PipelineError, TypeError, ValueError) as error:
        parser.error(f"--sync: {error}")
    return args


def build_callback(args: argparse.Namespace) -> SyncCallback | None:
    """Return the callback for --sync, or None for plain DDP."""
    return None if args.sync in ("off", "ddp") else SyncCallback(args.sync, group="nodes" if args.nodes else None)


def detect_encoding(data: bytes) -> str:
    """Return the encoding that the byte order mark names; without one, UTF-16 or UTF-8."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    # In UTF-16, every space and newline has a zero byte on the same side.
    blanks = data.count(b" ") + data.count(b"\n")
    for encoding in ("utf-16-le", "utf-16-be"):
        text = data.decode(encoding, errors="replace")
        if text.count(" ") + text.count("\n") > blanks / 2:
            return encoding
    return "utf-8-sig"


def read_documents(path: Path) -> list[str]:
    """Return the whole text, or the "text" field of each JSON line; exit if the file is neither."""
    try:
        text = path.read_text(encoding=detect_encoding(path.read_bytes()))
    except UnicodeDecodeError as error:
        sys.exit(f"{path} is not UTF-8 or UTF-16 text ({error}); save it as UTF-8")
    if "\0" in text:
        sys.exit(f"{path} is not UTF-8 or UTF-16 text (it has NUL characters); save it as UTF-8")
    if not path.name.lower().removesuffix(".txt").endswith((".jsonl", ".ndjson", ".json")):  # Notepad adds .txt
        return [text]
    lines = enumerate(text.split("\n"), start=1)  # splitlines() would also split at U+2028 inside a string
    return [read_text_field(line, f"{path}, line {number}") for number, line in lines if line.strip()]


def read_text_field(line: str, location: str) -> str:
    """Return the "text" field of a JSON line, and exit if it has none."""
    try:
        record = json.loads(line)
    except json.JSONDecodeError:
        record = None
    if not isinstance(record, dict) or not isinstance(record.get("text"), str):
        sys.exit(f'{location}: expected one JSON object per line, such as {{"text": "..."}}, got {line[:80]}')
    return str(record["text"]).encode(errors="replace").decode()  # tokenizers reject half of a surrogate pair


def read_sequences(
    path: Path, tokenizer: PreTrainedTokenizerBase, length: int, minimum: int
) -> list[dict[str, torch.Tensor]]:
    """Cut the text into sequences of `length` tokens, and exit if there are fewer than `minimum`."""
    separator = tokenizer.eos_token or "\n\n"
    tokens = tokenizer(separator.join(read_documents(path)), verbose=False)["input_ids"]
    if len(tokens) < minimum * length:
        sys.exit(
            f"{path} is too short: it has {len(tokens)} tokens, and one step takes {minimum * length}; "
            "use a longer text, or lower --batch-size or --length"
        )
    sequences = torch.tensor(tokens).unfold(0, length, length)
    return [{"input_ids": sequence, "labels": sequence} for sequence in sequences]  # the model shifts the labels


def load_config(args: argparse.Namespace) -> PretrainedConfig:
    """Return the configuration of --model, and exit if --length exceeds its context."""
    config = AutoConfig.from_pretrained(args.model)
    limit = getattr(config.get_text_config(), "max_position_embeddings", None) or 0
    if 0 < limit < args.length:
        sys.exit(f"--length {args.length} is too long: {args.model} takes at most {limit} tokens")
    config.finetuned_from = Path(args.model).as_posix()  # saved with every checkpoint
    return config


def check_checkpoint(checkpoint: str, config: PretrainedConfig) -> None:
    """Exit if `checkpoint` is from another model; one that records no name is judged by its architecture."""
    saved = AutoConfig.from_pretrained(checkpoint)
    for key in ("finetuned_from", "model_type", "vocab_size", "hidden_size", "num_hidden_layers"):
        found, expected = getattr(saved, key, None), getattr(config, key, None)
        if key == "finetuned_from" and found and Path(found).resolve() == Path(config.finetuned_from).resolve():
            continue
        if found not in (None, expected):
            sys.exit(
                f"{checkpoint} is from another model: its {key} is {found!r}, not {expected!r}; "
                "use another --output, or resume with the original --model"
            )


class LogLastStep(TrainerCallback):
    """Log the loss at the last step, even between the Trainer's regular logs."""

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object) -> None:
        """Ask for a log if training ends here."""
        control.should_log |= state.global_step >= state.max_steps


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
        fp16=args.fp16,  # the callback passes the loss scale to the pipeline
        max_steps=args.steps,
        learning_rate=args.lr,
        per_device_train_batch_size=args.batch_size,
        logging_steps=10,
        save_steps=args.save_steps,
        save_total_limit=1,
        save_on_each_node=True,  # no shared disk is needed
        ddp_find_unused_parameters=False,
    )
    config = load_config(args)
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    sequences = read_sequences(args.text, tokenizer, args.length, args.batch_size * training_args.world_size)
    checkpoint = find_checkpoint(args.output)  # the newest one that is complete on all machines, or None
    if checkpoint:
        check_checkpoint(checkpoint, config)
    if args.sync is None:  # a run that has saved state began with int8, the default up to ptcollect 0.5
        args.sync = "int8" if checkpoint and Path(checkpoint, "ptcollect").exists() else "sqrt8"
    args.callback = build_callback(args)
    model = AutoModelForCausalLM.from_pretrained(checkpoint or args.model, config=config, dtype=torch.float32)

    trainer = Trainer(
        model,
        training_args,
        train_dataset=sequences,
        data_collator=default_data_collator,  # no padding, so the tokenizer needs no pad token
        processing_class=tokenizer,
        callbacks=[args.callback, LogLastStep()] if args.callback else [LogLastStep()],
    )
    if checkpoint and int(checkpoint.rpartition("-")[2]) >= args.steps:  # the Trainer would take one more step
        summary = f"{checkpoint} needs no more training; raise --steps, or use another --output for a new run"
    else:
        trainer.accelerator.print(f"Resuming from {checkpoint}" if checkpoint else f"Starting from {args.model}")
        try:
            trainer.train(resume_from_checkpoint=checkpoint)
        except pc.PipelineError as error:
            fix = (
                f"\nIf {checkpoint} is from another pipeline, use another --output, or resume with the original --sync"
            )
            sys.exit(f"--sync {args.sync}: {error}{fix if checkpoint else ''}")
        loss = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry][-1]
        summary = f"loss {loss:.4f}"
        if args.callback:
            metrics = args.callback.handle.metrics()  # of this rank, since the process started
            summary += f", sent {metrics['bytes']:,.0f} bytes, waited {metrics['seconds_waited']:.1f} s"
    trainer.save_model()
    trainer.accelerator.print(f"Saved to {args.output}: {summary}")
    trainer.accelerator.end_training()


if __name__ == "__main__":
    main()
