"""A small run of the Hugging Face Trainer, with six steps per epoch on two ranks."""

import functools

import torch.distributed as dist
import transformers

from ptcollect.integrations.transformers import SyncCallback
from tests.integrations.cases import HELD_OUT_SAMPLES, PIPELINES, TRAINING_SAMPLES, Net, flatten


def call_on(event, function):
    """Return a callback that calls ``function(step, control)`` at `event`."""

    def handle_event(self, args, state, control, **kwargs):
        function(state.global_step, control)

    return type("Listener", (transformers.TrainerCallback,), {event: handle_event})()


def make_trainer(folder, pipeline, *callbacks, trainer_class=transformers.Trainer, **changes):
    """Return a small CPU Trainer. `pipeline` is a key of `PIPELINES`, a text, a `SyncCallback`, or None."""
    options = {"max_steps": 8, "save_steps": 4, "learning_rate": 0.03, "per_device_train_batch_size": 2}
    options |= {"optim": "adamw_torch", "logging_strategy": "no", "prediction_loss_only": True}
    options |= {"use_cpu": True, "report_to": [], "disable_tqdm": True}
    arguments = transformers.TrainingArguments(str(folder), **options | changes)
    sync = SyncCallback(PIPELINES.get(pipeline, pipeline)) if isinstance(pipeline, str) else pipeline
    training, held_out = ([{"x": x, "labels": x} for x in samples] for samples in (TRAINING_SAMPLES, HELD_OUT_SAMPLES))
    trainer = trainer_class(Net(), arguments, None, training, held_out, callbacks=[*filter(None, [sync]), *callbacks])
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


def get_handle(trainer):
    return next(each.handle for each in trainer.callback_handler.callbacks if isinstance(each, SyncCallback))


def train(trainer, checkpoint=None):
    """Run `trainer`, and return the final weights once all ranks have written their files."""
    trainer.train(checkpoint if checkpoint in (None, True) else str(checkpoint))
    if dist.is_initialized():
        dist.barrier()
    return flatten(trainer.model)


@functools.cache
def train_uninterrupted(pipeline):
    """Return the final weights of a run that neither saves nor evaluates."""
    return train(make_trainer("uninterrupted", pipeline, save_strategy="no"))
