"""A Trainer script without ptcollect, which fine-tunes distilgpt2 on Python's language reference.

Its first rank writes the seconds of each step and the held-out loss to the JSON file that the first argument names.
"""

import itertools
import json
import sys
import tempfile
import time
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainerCallback, TrainingArguments

MODEL = "distilbert/distilgpt2"
LENGTH, HELD_OUT = 64, 16


class Stopwatch(TrainerCallback):
    def __init__(self):
        self.moments = []

    def on_step_end(self, *_, **__):
        self.moments.append(time.perf_counter())


def load_rows():
    paragraphs = dict.fromkeys(" ".join(part.split()) for name in sorted(topics) for part in topics[name].split("\n\n"))
    tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)("\n".join(paragraphs), verbose=False).input_ids)
    sequences = tokens.unfold(0, LENGTH, LENGTH)
    order = torch.randperm(len(sequences), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": row, "labels": row} for row in sequences[order]]


def train(result: Path, steps: int, folder: str) -> None:
    options = {"per_device_train_batch_size": 1, "learning_rate": 1e-4, "save_strategy": "no", "report_to": []}
    arguments = TrainingArguments(
        folder, max_steps=steps, use_cpu=True, ddp_backend="gloo", disable_tqdm=True, **options
    )
    rows, stopwatch = load_rows(), Stopwatch()
    model = AutoModelForCausalLM.from_pretrained(MODEL)
    trainer = Trainer(
        model, arguments, train_dataset=rows[HELD_OUT:], eval_dataset=rows[:HELD_OUT], callbacks=[stopwatch]
    )
    trainer.train()  # no evaluation comes first, because accelerate would then not wrap the model in DDP
    loss = trainer.evaluate()["eval_loss"]
    seconds = [round(end - start, 3) for start, end in itertools.pairwise(stopwatch.moments)]
    if trainer.is_world_process_zero():
        result.write_text(json.dumps({"seconds": seconds, "loss": loss}))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as output:
        train(Path(sys.argv[1]), int(sys.argv[2]), output)
