"""One run of `logged_waits`: the Trainer logs to TensorBoard, and the event files are read back."""

from __future__ import annotations

import os
from itertools import pairwise

from benchmarks.convergence.finetune import load_model, load_sequences

WARMUP = 2  # steps: the first connects, and in the second DDP rebuilds its buckets
PREFIX = "train/ptcollect/"

Run = dict[str, list[float]]
"""Series by name, each with one value per step after warm-up."""


def train(setting: str, steps: int, batch_size: int, folder: str) -> None:
    """Fine-tune with ``SyncCallback(setting)``. Rank 0 writes event files to `folder`."""
    from transformers import PrinterCallback, Trainer, TrainingArguments

    from ptcollect.integrations.transformers import SyncCallback

    os.environ.update(LOCAL_WORLD_SIZE="1", TENSORBOARD_LOGGING_DIR=folder)
    arguments = TrainingArguments(
        folder,
        use_cpu=True,
        max_steps=steps,
        per_device_train_batch_size=batch_size,
        ddp_find_unused_parameters=False,
        report_to="tensorboard",
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
    )
    dataset = [{"input_ids": sequence, "labels": sequence} for sequence in load_sequences()[0]]
    trainer = Trainer(load_model(), arguments, train_dataset=dataset, callbacks=[SyncCallback(setting)])
    trainer.remove_callback(PrinterCallback)
    trainer.train()


def read_run(folder: str) -> Run:
    """Read the event files in `folder`. A step lasts from one event of the loss to the next."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(folder).Reload()
    losses = events.Scalars("train/loss")
    run = {
        "seconds": list_increments([event.wall_time for event in losses]),
        "loss": [event.value for event in losses[WARMUP:]],
    }
    if f"{PREFIX}bytes" in events.Tags()["scalars"]:  # "off" logs no metrics
        run["seconds_waited"] = list_increments([event.value for event in events.Scalars(f"{PREFIX}seconds_waited")])
        for name in ("seconds_exposed", "bytes_between_nodes"):
            run[name] = [event.value for event in events.Scalars(f"{PREFIX}{name}_per_step")[WARMUP:]]
    return {name: [round(value, 4) for value in values] for name, values in run.items()}


def list_increments(totals: list[float]) -> list[float]:
    """Return the growth of a total in each step after warm-up."""
    return [after - before for before, after in pairwise(totals[WARMUP - 1 :])]
