"""Checks that under DiLoCo, a setting that is changed for a resume wins, and that ranks keep their own otherwise."""

from functools import partial, partialmethod
from pathlib import Path

import accelerate
import lightning.pytorch as pl
import torch
import torch.distributed as dist
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint

import ptcollect as pc
from benchmarks.harness.trainers import rank
from ptcollect.integrations import lightning
from tests.integrations.accelerate_runs import Run
from tests.integrations.cases import PIPELINES, Net, cases, make_batch, use_disks
from tests.integrations.check_like_off import ROWS, TrainerEvents
from tests.integrations.lightning_runs import fit
from tests.integrations.trainer_runs import make_trainer, train

DILOCO = PIPELINES["diloco"]
EDITS = {"lr": 1e-4, "weight_decay": 0.5, "betas": (0.5, 0.6)}


@cases(row=("trainer_resumes_with_new_settings", "accelerate_hooks_gather_and_edit_the_rate"))
def check_new_settings_win_as_without_ptcollect(folder, row):
    results = []
    for sync in ("off", "diloco"):
        with use_disks(folder / sync, "shared"):
            results.append(ROWS[row](sync))
    assert results[0] == results[1]


@cases(gather=(True, False), edited=(None, *EDITS))
def check_lightning_keeps_an_edit_and_each_ranks_other_settings(folder, gather, edited):
    own = {"lr": 0.01 + 0.01 * rank(), "weight_decay": 0.1 * rank(), "betas": (0.8, 0.9 + 0.05 * rank())}
    edits, seen = {edited: EDITS[edited]} if edited else {}, []

    class Settings(pl.Callback):
        def on_train_batch_start(self, trainer, *args):
            group = trainer.optimizers[0].param_groups[0]
            if trainer.global_step == 0:
                group.update(own)
            seen.append({key: group[key] for key in own})

    def edit(checkpoint):
        checkpoint["optimizer_states"][0]["param_groups"][0].update(edits)

    fit(lightning.SyncCallback(DILOCO, gather=gather), Settings(), ModelCheckpoint(folder, "{step}"), max_epochs=1)
    fit(lightning.SyncCallback(DILOCO, gather=gather), Settings(), checkpoint=folder / "step=4.ckpt", edit=edit)
    assert seen == 4 * [own] + 4 * [own | edits]


class PresetAdamW(torch.optim.AdamW):
    __init__ = partialmethod(torch.optim.AdamW.__init__, betas=(0.9, 0.95))


@cases(schedule=("exponential", "one cycle"))
def check_an_unchanged_resume_needs_no_optimizer_from_the_framework(folder, schedule):
    class Custom(transformers.Trainer):
        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            self.optimizer = PresetAdamW(self.model.parameters(), 0.03)
            self.lr_scheduler = schedules[schedule](self.optimizer)

    def run(out, checkpoint=None):
        recorder = TrainerEvents()
        train(make_trainer(out, "diloco", recorder, trainer_class=Custom), checkpoint)
        return [settings for settings in recorder.events if len(settings) == 3]

    schedules = {
        "exponential": partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.8),
        "one cycle": partial(torch.optim.lr_scheduler.OneCycleLR, max_lr=0.03, total_steps=9),
    }
    expected = run(folder)[4:]
    (folder / "checkpoint-4" / "optimizer.pt").unlink(missing_ok=True)
    dist.barrier()
    steps = 4 if schedule == "exponential" else 1  # without that file, the Trainer restarts the scheduler's count
    assert run(folder / "again", folder / "checkpoint-4")[:steps] == expected[:steps]


class Counting(torch.optim.SGD):
    """Keeps state in its groups, as schedule-free optimizers do."""

    def __init__(self, params, lr):
        super().__init__(params, lr)
        self.param_groups[0]["count"] = 0

    def step(self, closure=None):
        self.param_groups[0]["count"] += 1
        super().step(closure)


def check_an_edited_scheduler_wins_but_state_in_a_group_is_restored(folder):
    def build():
        accelerator, net = accelerate.Accelerator(cpu=True), Net()
        model, optimizer = accelerator.prepare(net, Counting(net.parameters(), 0.1))
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer.optimizer, 0.9)
        accelerator.register_for_checkpointing(scheduler)
        pc.integrations.accelerate.attach(DILOCO, accelerator, model)
        return accelerator, model, optimizer, scheduler

    accelerator, model, optimizer, scheduler = build()
    for step in range(4):
        accelerator.backward(model(make_batch(step))["loss"])
        optimizer.step()
        if step or not rank():  # as if a GradScaler had skipped a step on the second rank
            scheduler.step()
    accelerator.save_state(str(folder))
    if rank() == 0:
        path = Path(folder, "custom_checkpoint_0.pkl")
        torch.save(torch.load(path) | {"gamma": 0.5}, path)
        state = torch.load(folder / "optimizer.bin")
        state["param_groups"][0]["count"] = 0
        torch.save(state, folder / "optimizer.bin")
    dist.barrier()

    accelerator, _, resumed_optimizer, resumed_scheduler = build()
    accelerator.load_state(str(folder))
    assert (resumed_scheduler.gamma, resumed_scheduler.last_epoch) == (0.5, 4 - rank())
    assert resumed_optimizer.param_groups[0]["count"] == 4
    assert resumed_optimizer.param_groups[0]["lr"] == optimizer.param_groups[0]["lr"]


def check_a_loop_that_loads_only_the_handle_gets_its_rate(folder):
    run, resumed = Run("diloco"), Run("diloco")
    run.optimizer.param_groups[0]["lr"] = 0.001 * (1 + rank())
    run.train(0, 4)
    resumed.handle.load_state_dict(run.handle.state_dict(gather=False))
    assert resumed.optimizer.param_groups[0]["lr"] == 0.001 * (1 + rank())
