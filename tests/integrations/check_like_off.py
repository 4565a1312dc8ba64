"""Checks that "sqrt8", which has no state, saves and resumes as each framework does without ptcollect.

A row returns what one rank observes. Its result and the files that it leaves must equal those under "off".
"""

import json
import os
import shutil
import signal
import warnings
from contextlib import suppress
from pathlib import Path

import lightning.pytorch as pl
import torch
import torch.distributed as dist
import transformers
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO

from benchmarks.harness.trainers import rank
from ptcollect.integrations import lightning
from tests.integrations.accelerate_runs import Run
from tests.integrations.cases import cases, gather, use_disks
from tests.integrations.lightning_runs import fit
from tests.integrations.trainer_runs import call_on, make_trainer

BEST = {"eval_strategy": "steps", "eval_steps": 4, "load_best_model_at_end": True}


# The Trainer --------------------------------------------------------------------------------------------------------


class TrainerEvents(transformers.TrainerCallback):
    def __init__(self):
        self.events = []

    def on_train_begin(self, args, state, control, **kwargs):
        self.events.append(("begin", state.global_step))

    def on_save(self, args, state, control, **kwargs):
        self.events.append(("save", state.global_step))

    def on_step_begin(self, args, state, control, optimizer, **kwargs):
        self.events.append(tuple(optimizer.param_groups[0][key] for key in ("lr", "weight_decay", "betas")))


def run_trainer(sync, *callbacks, checkpoint=None, out="out", **options):
    recorder = TrainerEvents()
    make_trainer(out, sync, recorder, *callbacks, **options).train(checkpoint)
    dist.barrier()
    return recorder.events


def trainer_saves(sync):
    return run_trainer(sync)


def trainer_rotates(sync):
    return run_trainer(sync, save_total_limit=1)


def trainer_keeps_the_best(sync):
    return run_trainer(sync, save_total_limit=1, **BEST)


def trainer_saves_only_the_model_where_other_ranks_cannot_write(sync):
    if rank() > 0 and os.environ["LOCAL_RANK"] == "0":
        Path("mount").touch()
    return run_trainer(sync, out="mount/out", save_only_model=True, save_total_limit=1)


def trainer_resumes_with_new_settings(sync):
    run_trainer(sync, save_on_each_node=True, save_total_limit=1, max_steps=4)
    Path("out/checkpoint-4/optimizer.pt").unlink(missing_ok=True)
    dist.barrier()
    return run_trainer(sync, checkpoint=True, save_on_each_node=True, weight_decay=0.5, adam_beta1=0.5)


def trainer_resumes_from_a_path_with_colons(sync):
    run_trainer(sync, out="run::1", save_on_each_node=True)
    return run_trainer(sync, checkpoint="run::1/checkpoint-4", save_on_each_node=True)


def trainer_callback_finds_each_checkpoint(sync):
    """Ray Train's callback asks on all ranks, and others ask on the first alone."""
    found = []

    def find(step, _):
        if rank() == 0:
            found.append(transformers.trainer.get_last_checkpoint("out"))

    return run_trainer(sync, call_on("on_save", find)), found


def trainer_callback_requests_a_save_and_gathers(sync):
    steps = []
    request = call_on("on_step_end", lambda step, control: setattr(control, "should_save", step in (3, 5)))
    collect = call_on("on_save", lambda step, _: steps.append(gather(step + rank())))
    return run_trainer(sync, request, collect, save_total_limit=1), steps


def trainer_signal_handler_saves_within_a_step_and_exits(sync):
    def save_and_exit(*_):
        trainer._save_checkpoint(trainer.model, None)
        raise SystemExit

    trainer = make_trainer("out", sync, save_strategy="no")
    trainer.add_callback(call_on("on_optimizer_step", lambda step, _: step == 2 and signal.raise_signal(2)))
    signal.signal(signal.SIGINT, save_and_exit)
    with suppress(SystemExit):
        trainer.train()
    signal.signal(signal.SIGINT, signal.default_int_handler)


def trainer_callback_saves_within_a_step(sync):
    def save(step, _):
        if step == 2:
            trainer._save_checkpoint(trainer.model, None)
            found.append(Path("out/checkpoint-2").exists())

    trainer, found = make_trainer("out", sync, call_on("on_optimizer_step", save), save_strategy="no"), []
    trainer.train()
    return found


def trainer_subclass_skips_saves(sync):
    return run_trainer(sync, trainer_class=Selective, save_steps=2, save_total_limit=2)


class Selective(transformers.Trainer):
    def _save_checkpoint(self, model, trial):
        if self.state.global_step in (2, 8):
            super()._save_checkpoint(model, trial)


def trainer_saves_after_an_interrupt_in_the_optimizer(sync):
    trainer = make_trainer("out", sync, save_strategy="no", save_total_limit=1)
    trainer.add_callback(call_on("on_pre_optimizer_step", lambda step, _: step == 2 and signal.raise_signal(2)))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        trainer.train()
    except KeyboardInterrupt:
        trainer._save_checkpoint(trainer.model, None)


def trainer_subclass_saves_in_its_own_except_block(sync):
    class Catching(transformers.Trainer):
        def train(self, resume_from_checkpoint=None):
            try:
                super().train(resume_from_checkpoint)
            except InterruptedError:
                self._save_checkpoint(self.model, None)

    stop = call_on("on_pre_optimizer_step", lambda step, _: step == 2 and interrupt())
    return run_trainer(sync, stop, trainer_class=Catching)


def trainer_subclass_gathers_around_the_save(sync):
    class Gathering(transformers.Trainer):
        def _save_checkpoint(self, model, trial):
            gather("before")
            super()._save_checkpoint(model, trial)
            positions = gather(rank())
            if self.args.should_save:
                Path(f"out/checkpoint-{self.state.global_step}/positions.json").write_text(json.dumps(positions))

    return run_trainer(sync, trainer_class=Gathering, save_total_limit=1, save_on_each_node=True)


def trainer_subclass_gathers_within_its_own_save(sync):
    class Rewritten(transformers.Trainer):
        def _save_checkpoint(self, model, trial):
            folder = f"out/checkpoint-{self.state.global_step}"
            self.save_model(folder, _internal_call=True)
            self._save_rng_state(folder)
            gather(rank())
            if self.args.should_save:
                self.state.save_to_json(f"{folder}/trainer_state.json")

    return run_trainer(sync, trainer_class=Rewritten, save_total_limit=1)


def trainer_subclass_saves_on_the_first_rank_alone(sync):
    class FirstOnly(transformers.Trainer):
        def store_flos(self):
            pass

        def _save_checkpoint(self, model, trial):
            if self.args.should_save:
                super()._save_checkpoint(model, trial)

    return run_trainer(sync, trainer_class=FirstOnly, save_total_limit=1)


def trainer_subclass_catches_a_failed_save(sync):
    class Tolerant(transformers.Trainer):
        def _save_optimizer_and_scheduler(self, output_dir):
            if rank() == 0 and self.state.global_step == 4:
                raise OSError("the disk is full")
            super()._save_optimizer_and_scheduler(output_dir)

        def _save_checkpoint(self, model, trial):
            with suppress(OSError):
                super()._save_checkpoint(model, trial)
            dist.barrier()

    return run_trainer(sync, trainer_class=Tolerant)


def trainer_subclass_saves_only_the_model_at_times(sync):
    class Toggling(transformers.Trainer):
        def _save_checkpoint(self, model, trial):
            self.args.save_only_model = self.state.global_step == 4
            super()._save_checkpoint(model, trial)

    return run_trainer(sync, trainer_class=Toggling, save_total_limit=2)


def trainer_subclass_stages_the_folder(sync):
    return run_trainer(sync, trainer_class=Staging)


class Staging(transformers.Trainer):
    def _save_checkpoint(self, model, trial):
        final, name = self.args.output_dir, f"checkpoint-{self.state.global_step}"
        self.args.output_dir = "scratch"
        super()._save_checkpoint(model, trial)
        self.args.output_dir = final
        dist.barrier()
        if self.args.should_save:
            shutil.move(Path("scratch", name), Path(final, name))


def trainer_resumes_from_a_mirror_that_deletes_nothing(sync):
    def copy_to_mirror():
        if os.environ["LOCAL_RANK"] == "0":
            shutil.copytree("out", "../mirror" + Path.cwd().name, dirs_exist_ok=True)

    class Mirrored(transformers.Trainer):
        def _save_optimizer_and_scheduler(self, output_dir):
            copy_to_mirror()
            dist.barrier()
            super()._save_optimizer_and_scheduler(output_dir)

    run_trainer(sync, trainer_class=Mirrored, save_on_each_node=True)
    copy_to_mirror()
    dist.barrier()
    options = {"max_steps": 9, "save_strategy": "no"}
    return run_trainer(sync, checkpoint=True, out="../mirror" + Path.cwd().name, **options)


def interrupt():
    raise InterruptedError


def trainer_resumes_after_a_refused_second_save(sync):
    class Refusing(transformers.Trainer):
        def store_flos(self):
            if not self.is_in_train:
                raise ConnectionError("a peer has died")

    trainer = make_trainer("out", sync, trainer_class=Refusing, save_on_each_node=True, save_total_limit=1)
    trainer.add_callback(call_on("on_step_begin", lambda step, _: step == 4 and interrupt()))
    with suppress(InterruptedError):
        trainer.train()
    trainer.is_in_train = False
    dist.barrier()
    with suppress(ConnectionError):
        trainer._save_checkpoint(trainer.model, None)
    return run_trainer(sync, checkpoint=True, max_steps=9, save_strategy="no")


# Lightning ----------------------------------------------------------------------------------------------------------


class LightningEvents(pl.Callback):
    def __init__(self):
        self.events = []

    def on_save_checkpoint(self, trainer, module, checkpoint):
        self.events.append(("save", trainer.global_step, sorted(checkpoint), sorted(checkpoint.get("callbacks", ()))))

    def on_train_batch_start(self, trainer, module, *args):
        self.events.append((trainer.global_step, trainer.optimizers[0].param_groups[0]["lr"]))


def run_lightning(sync, *callbacks, **options):
    recorder = LightningEvents()
    fit(recorder, lightning.SyncCallback(sync), *callbacks, **options)
    return recorder.events


def lightning_rotates(sync):
    return run_lightning(sync, ModelCheckpoint("out", "{step}", save_last=True), max_epochs=3)


def lightning_saves_only_the_weights_in_the_background(sync):
    saver = ModelCheckpoint("out", "{step}", save_top_k=-1, save_weights_only=True)
    return run_lightning(sync, saver, plugins=[AsyncCheckpointIO()])


def lightning_stops_early(sync):
    stop = EarlyStopping("held_out", patience=1, min_delta=10)
    return run_lightning(sync, stop, ModelCheckpoint("out", "{step}", "held_out"), validates=True, max_epochs=4)


def lightning_resumes_with_a_new_rate(sync):
    class Edit(pl.Callback):
        def on_load_checkpoint(self, trainer, module, checkpoint):
            checkpoint["optimizer_states"][0]["param_groups"][0]["lr"] = 1e-4

    run_lightning(sync, ModelCheckpoint("out", "{step}"), max_epochs=1)
    path = gather(Path("out/step=4.ckpt").resolve())[0]
    return run_lightning(sync, Edit(), checkpoint=path)


def lightning_callback_dumps_on_the_first_rank_alone(sync):
    class Dump(pl.Callback):
        def on_train_epoch_end(self, trainer, module):
            if rank() == 0:
                torch.save(trainer._checkpoint_connector.dump_checkpoint(), "dump.pt")
            gather(rank())

    return run_lightning(sync, Dump())


def lightning_saves_on_an_exception(sync):
    class Fail(pl.Callback):
        def on_before_optimizer_step(self, trainer, *args):
            if trainer.global_step == 2:
                raise InterruptedError

    with suppress(InterruptedError):
        run_lightning(sync, OnExceptionCheckpoint("out"), Fail())


# accelerate ---------------------------------------------------------------------------------------------------------


def read_settings(run):
    return run.optimizer.param_groups[0]["lr"], run.optimizer.state_dict()["state"][0]["step"].item()


def accelerate_resumes_from_a_path_with_colons(sync):
    run = Run(sync, save_on_each_node=True)
    run.train(0, 3)
    run.accelerator.save_state("run::1")
    dist.barrier()
    resumed = Run(sync, save_on_each_node=True)
    resumed.accelerator.load_state("run::1")
    return read_settings(resumed)


def accelerate_saves_and_loads_on_the_main_process_alone(sync):
    run = Run(sync)
    run.train(0, 3)
    if run.accelerator.is_main_process:
        run.accelerator.save_state("state")
        run.accelerator.save_model(run.model, "model")
    run.train(3, 5)
    if run.accelerator.is_main_process:
        run.accelerator.load_state("state")
    return gather(read_settings(run))


def accelerate_hooks_gather_and_edit_the_rate(sync):
    run, ranks = Run(sync, save_on_each_node=True), []
    run.accelerator.register_save_state_pre_hook(lambda *_: ranks.append(gather(rank())))
    run.accelerator.register_load_state_pre_hook(lambda *_: ranks.append(gather(-rank())))
    run.train(0, 3)
    run.accelerator.save_state("state")
    dist.barrier()
    run.optimizer.optimizer.register_load_state_dict_post_hook(lambda each: each.param_groups[0].update(lr=1e-4))
    run.accelerator.load_state("state")
    return read_settings(run), ranks


ROWS = {name: row for name, row in dict(vars()).items() if name.startswith(("trainer_", "lightning_", "accelerate_"))}


def observe(row, sync, folder, disks):
    with use_disks(folder / sync, disks), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Checkpoint directory .* exists")
        result = ROWS[row](sync)
        dist.barrier()
        paths = [path for path in Path().rglob("*") if path.is_file() or path.name.startswith("checkpoint-")]
    return result, sorted(paths)


@cases(row=ROWS, disks=("shared", "separate"))
def check_a_stateless_pipeline_saves_as_the_framework_does(folder, row, disks):
    expected = observe(row, "off", folder, disks)
    assert observe(row, "sqrt8", folder, disks) == expected
    assert gather(expected)[0][1], "the row has saved nothing"
