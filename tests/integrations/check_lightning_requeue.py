"""Checks that Slurm's signal leads to one save, on all ranks at the same step, from which Lightning resumes exactly."""

import os
import random
import signal
import time
from unittest import mock

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.pytorch.plugins.environments import SLURMEnvironment
from lightning.pytorch.trainer.connectors import signal_connector

from benchmarks.harness.trainers import rank
from ptcollect.integrations.lightning import SyncCallback
from tests.integrations.cases import Net, cases, flatten, make_batch
from tests.support.ranks import in_turn


class Module(pl.LightningModule):
    """Starts a timer just before the round of `step`."""

    def __init__(self, step, delay):
        super().__init__()
        self.net, self.step, self.delay = Net(), step, delay

    def training_step(self, _, index):  # Lightning does not restore the position of a data loader
        return self.net(make_batch(4 * self.current_epoch + index))["loss"]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.03)
        optimizer.register_step_post_hook(self.start_timer)
        return optimizer

    def start_timer(self, *_):
        if self.delay and self.global_step + 1 == self.step:
            signal.setitimer(signal.ITIMER_REAL, self.delay)

    def on_train_epoch_end(self):
        while signal.getitimer(signal.ITIMER_REAL)[0]:
            time.sleep(0.001)


def fit(folder, pipeline, accumulates, step=0, delay=0.0):
    """Return the final weights, and how often the job was requeued."""
    job = {"SLURM_JOB_ID": "1", "SLURM_JOB_NAME": "job", "SLURM_NTASKS": "2", "SLURM_NTASKS_PER_NODE": "2"}
    job |= {"SLURM_PROCID": str(rank()), "SLURM_LOCALID": str(rank()), "SLURM_NODEID": "0"}
    options = {"accelerator": "cpu", "devices": 2, "max_epochs": 3, "logger": False, "enable_checkpointing": False}
    options |= {"enable_progress_bar": False, "enable_model_summary": False, "accumulate_grad_batches": accumulates}
    module, handler = Module(step, delay), signal.getsignal(signal.SIGALRM)
    with mock.patch.dict(os.environ, job), mock.patch.object(signal_connector, "call", return_value=0) as scontrol:
        slurm, sync = SLURMEnvironment(requeue_signal=signal.SIGALRM), SyncCallback(pipeline)
        pl.Trainer(default_root_dir=folder, plugins=[slurm], callbacks=[sync], **options).fit(module, list(range(4)))
    assert signal.getsignal(signal.SIGALRM) == handler
    dist.barrier()
    return flatten(module), scontrol.call_count


def requeue_and_resume(folder, seed, pipeline, accumulates):
    step = random.Random(seed).choice([2, 4, 6])  # 4 ends an epoch
    delay = 10 ** random.Random(2 * seed + rank()).uniform(-5, -1.7)
    delay = 0.0 if seed % 4 == 3 and rank() == 0 else delay
    expected, _ = fit(folder / "whole", pipeline, accumulates)
    continued, requeues = fit(folder, pipeline, accumulates, step, delay)
    assert requeues == (rank() == 0)
    assert [each.name for each in folder.glob("hpc_ckpt_*")] == ["hpc_ckpt_1.ckpt"]
    assert torch.equal(continued, expected)
    assert torch.equal(fit(folder, pipeline, accumulates)[0], expected)


@cases(seed=tuple(range(6)), pipeline=in_turn(["recipes.diloco(2)", "recipes.diloco(2)", "int8"]))
def check_a_signal_around_a_round_requeues_and_resumes_exactly(folder, seed, pipeline):
    requeue_and_resume(folder, seed, pipeline, accumulates=1 + seed % 2)
