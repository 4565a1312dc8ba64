"""Jobs in the real frameworks: ``python frameworks.py FOLDER JOB...``, where each framework finds or starts its ranks.

Each job runs unedited, and then with the line that the docs give. Each rank saves both results.
"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 32))

    def forward(self, inputs):
        return {"loss": (self.layers(inputs) - inputs).square().mean()}


def draw_rows():
    return [{"inputs": row} for row in torch.randn(96, 32, generator=torch.Generator().manual_seed(0))]


def trainer(folder, is_edited):
    """Train with accumulation, and resume from the middle."""
    from transformers import Trainer, TrainingArguments

    options = {"max_steps": 6, "save_steps": 3, "gradient_accumulation_steps": 2, "per_device_train_batch_size": 4}
    options |= {"learning_rate": 0.01, "use_cpu": True, "ddp_backend": "gloo", "disable_tqdm": True, "report_to": []}
    for checkpoint in (None, str(folder / "checkpoint-3")):
        model = Regression()
        job = Trainer(model, TrainingArguments(str(folder), **options), train_dataset=draw_rows())
        if is_edited:
            from ptcollect.integrations.transformers import SyncCallback

            job.add_callback(SyncCallback("sqrt8"))
        job.train(checkpoint)
    return model


def accelerate(folder, is_edited):
    from accelerate import Accelerator

    accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=2), Regression()
    optimizer, batches = torch.optim.AdamW(model.parameters(), 0.01), torch.utils.data.DataLoader(draw_rows(), 4)
    ddp, optimizer, batches = accelerator.prepare(model, optimizer, batches)
    if is_edited:
        from ptcollect.integrations.accelerate import attach

        attach("sqrt8", accelerator)
    for batch in batches:
        with accelerator.accumulate(ddp):
            accelerator.backward(ddp(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
    return model


def lightning(folder, is_edited):
    from lightning import LightningModule, Trainer

    class Task(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Regression()

        def training_step(self, batch):
            return self.model(**batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    callbacks = []
    if is_edited:
        from ptcollect.integrations.lightning import SyncCallback

        callbacks.append(SyncCallback("sqrt8"))
    options = {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "max_epochs": 1, "accumulate_grad_batches": 2}
    options |= {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    task = Task()
    Trainer(default_root_dir=folder, callbacks=callbacks, **options).fit(
        task, torch.utils.data.DataLoader(draw_rows(), 4)
    )
    return task


def main(folder, *names):
    for name in names:
        models = [globals()[name](Path(folder, f"{name}-{is_edited}"), is_edited) for is_edited in (False, True)]
        weights = [nn.utils.parameters_to_vector(model.parameters()).detach() for model in models]
        torch.save(weights, Path(folder, f"{name}{dist.get_rank()}.pt"))
    dist.barrier()


if __name__ == "__main__":
    main(*sys.argv[1:])
