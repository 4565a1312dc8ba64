"""A small run of Lightning, with four steps per epoch."""

import os

import lightning.pytorch as pl
import torch
import torch.distributed as dist

from tests.integrations.cases import HELD_OUT_SAMPLES, Net, flatten, make_batch


def make_module(package, edit=None):
    class Module(package.LightningModule):
        rate = 0.03

        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch):
            return self.net(batch)["loss"]

        def validation_step(self, batch):
            self.log("held_out", self.net(batch)["loss"], sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), self.rate)

        def on_load_checkpoint(self, checkpoint):
            if edit is not None:
                edit(checkpoint)

    return Module()


def fit(*callbacks, checkpoint=None, validates=False, package=pl, edit=None, waits=True, **changes):
    """Fit a small model with Lightning, and return the Trainer once all ranks have written their files.

    `edit` receives a checkpoint before it is loaded. Without `waits`, a rank returns without waiting for the others.
    """
    nodes = 2 if "NODE_RANK" in os.environ else 1  # see `use_own_disk`
    options = {"accelerator": "cpu", "devices": 2 // nodes, "num_nodes": nodes, "max_epochs": 2}
    options |= {"num_sanity_val_steps": 0, "logger": False}
    options |= {"enable_progress_bar": False, "enable_model_summary": False}
    options |= {"enable_checkpointing": any(isinstance(each, package.callbacks.Checkpoint) for each in callbacks)}
    trainer = package.Trainer(callbacks=list(callbacks), **options | changes)
    batches = torch.stack([make_batch(step) for step in range(4)])
    held_out = HELD_OUT_SAMPLES[None] if validates else None
    trainer.fit(make_module(package, edit), batches, held_out, ckpt_path=checkpoint)
    if waits:
        dist.barrier()
    return trainer


def fit_weights(*callbacks, **options):
    return flatten(fit(*callbacks, **options).lightning_module)


class WeightRecorder(pl.Callback):
    """Keeps this rank's weights by step, as they are before validation."""

    def __init__(self):
        self.weights = {}

    def on_train_batch_end(self, trainer, module, *args):
        self.weights[trainer.global_step] = flatten(module)
