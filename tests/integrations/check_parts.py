"""Checks that a handle's state belongs to its checkpoint: where it is written, and when it is replaced or removed."""

import errno
import os
import shutil
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from unittest import mock

import accelerate
import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO
from safetensors.torch import load_file

import ptcollect as pc
from benchmarks.harness.trainers import rank
from ptcollect.integrations import lightning
from ptcollect.integrations.transformers import SyncCallback, find_checkpoint
from tests.integrations.accelerate_runs import Run
from tests.integrations.cases import (
    PIPELINES,
    Net,
    average,
    cases,
    flatten,
    gather,
    is_replicated,
    make_batch,
    record_logs,
    use_disks,
)
from tests.integrations.check_like_off import Staging, interrupt
from tests.integrations.lightning_runs import fit, fit_weights
from tests.integrations.trainer_runs import call_on, get_handle, make_trainer, train, train_uninterrupted
from tests.support.ranks import in_turn

DILOCO = PIPELINES["diloco"]


# The Trainer --------------------------------------------------------------------------------------------------------


@cases(pipeline=PIPELINES)
def check_the_part_follows_a_staged_checkpoint(folder, pipeline):
    with use_disks(folder, "shared"):
        train(make_trainer("out", pipeline, trainer_class=Staging))
        assert sorted(path.name for path in Path("out").iterdir()) == ["checkpoint-4", "checkpoint-8"]
        resumed = train(make_trainer("again", pipeline), "out/checkpoint-4")
    assert torch.equal(resumed, train_uninterrupted(pipeline))


def check_a_resume_continues_from_a_checkpoints_edited_model(folder):
    class SavesAnotherBias(transformers.Trainer):
        def _save(self, output_dir=None, state_dict=None):
            weights = self.model.state_dict()
            super()._save(output_dir, weights | {"layers.2.bias": weights["layers.2.bias"] + 100})

    train(make_trainer(folder, "diloco", trainer_class=SavesAnotherBias))
    trainer = make_trainer(folder, "diloco")
    with record_logs() as lines:
        assert is_replicated(train(trainer, folder / "checkpoint-4"))
    assert (trainer.model.layers[2].bias - 100).abs().max() < 10
    (line,) = lines
    assert "in 1 of its tensors, such as 'layers.2.bias': training continues from the checkpoint's model" in line


def check_trained_layers_that_the_checkpoints_model_omits_come_from_the_state(folder):
    class SavesOneLayer(transformers.Trainer):
        def _save(self, output_dir=None, state_dict=None):
            super()._save(output_dir, self.model.layers[0].state_dict(prefix="layers.0."))

    train(make_trainer(folder, "diloco", trainer_class=SavesOneLayer))
    trainer = make_trainer(folder, "diloco")
    trainer.model._keys_to_ignore_on_save = None  # which the Trainer reads if a checkpoint lacks keys
    with record_logs() as lines:
        assert torch.equal(train(trainer, folder / "checkpoint-4"), train_uninterrupted("diloco"))
    assert lines == []


@cases(model=("partial", "initial"))
def check_accelerate_takes_only_the_tensors_of_the_checkpoints_model_for_edits(folder, model):
    def change_weights(models, weights, path):
        del weights[0]["layers.2.weight"]
        if model == "initial":  # a load that changes nothing in the new process
            weights[0]["layers.2.weight"] = Net().layers[2].weight.detach()

    run = Run("diloco")
    run.accelerator.register_save_state_pre_hook(change_weights)
    trained = run.train(0, 4)
    run.accelerator.save_state(str(folder))
    dist.barrier()
    resumed = Run("diloco")
    resumed.accelerator.load_state(str(folder), strict=False)
    if model == "partial":
        assert torch.equal(flatten(resumed.net), trained)
    else:
        assert torch.equal(resumed.net.layers[2].weight, Net().layers[2].weight)


def check_a_buffer_that_the_checkpoints_model_omits_comes_from_the_state(folder):
    class OmitsBuffers(transformers.Trainer):
        def _save(self, output_dir=None, state_dict=None):
            super()._save(output_dir, {name: x.detach() for name, x in self.model.named_parameters()})

    def count_batches(checkpoint=None):
        def count(module, inputs):
            module.running_count.add_(1)

        trainer = make_trainer(folder / str(bool(checkpoint)), "diloco", trainer_class=OmitsBuffers)
        trainer.model.register_buffer("running_count", torch.zeros(1))
        trainer.model.register_forward_pre_hook(count)
        trainer.model._keys_to_ignore_on_save = None  # which the Trainer reads if a checkpoint lacks keys
        train(trainer, checkpoint)
        return trainer.model.running_count.item()

    assert count_batches() == count_batches(folder / "False" / "checkpoint-4") > 0


@cases(edit=("omit", "shift", "complete"))
def check_lightning_takes_only_the_weights_of_the_checkpoints_model_for_edits(folder, edit):
    def change_bias(checkpoint):
        bias = checkpoint["state_dict"].pop("net.layers.2.bias")
        if edit == "shift":
            checkpoint["state_dict"]["net.layers.2.bias"] = bias + 100
        if edit == "complete":  # as a module does that saves only a part of itself
            checkpoint["state_dict"]["net.layers.2.bias"] = sys._getframe(1).f_locals["self"].net.layers[2].bias.data

    saver = ModelCheckpoint(folder, "{step}", every_n_train_steps=3, save_top_k=-1)
    expected = fit_weights(lightning.SyncCallback(DILOCO), saver, max_epochs=3)
    with mock.patch.object(pl.LightningModule, "strict_loading", False):
        options = {"checkpoint": folder / "step=6.ckpt", "edit": change_bias, "max_epochs": 3}
        resumed = fit_weights(lightning.SyncCallback(DILOCO), **options)
    if edit != "shift":
        assert torch.equal(resumed, fit_weights(lightning.SyncCallback(DILOCO), **options | {"edit": None}))
    else:
        assert (resumed - expected).abs().max() > 90


def check_a_checkpoint_that_was_converted_to_bf16_resumes_without_a_warning(folder):
    class SavesBf16(transformers.Trainer):
        def _save(self, output_dir=None, state_dict=None):
            super()._save(output_dir, {name: x.bfloat16() for name, x in self.model.state_dict().items()})

    train(make_trainer(folder, "diloco", trainer_class=SavesBf16, eval_strategy="steps", eval_steps=4))
    assert torch.equal(train(make_trainer(folder, "diloco"), folder / "checkpoint-4"), train_uninterrupted("diloco"))


@cases(pipeline=PIPELINES)
def check_a_stateless_run_replaces_the_state_of_an_earlier_trial(folder, pipeline):
    train(make_trainer(folder, pipeline))
    with pytest.raises(pc.PipelineError, match=r"To resume with a fresh state.* delete the folder .*-4/ptcollect on"):
        train(make_trainer(folder, "sqrt8"), folder / "checkpoint-4")
    expected = train(make_trainer(folder, "sqrt8"))
    assert not list(folder.glob("*/ptcollect"))
    assert torch.equal(train(make_trainer(folder, "sqrt8"), folder / "checkpoint-4"), expected)


@cases(pipeline=PIPELINES)
def check_a_signal_that_meets_the_ranks_at_different_places_saves_once(folder, pipeline):
    trainer = make_trainer(folder, pipeline, save_strategy="no")
    event, last_step = ("on_optimizer_step", 4) if rank() == 0 else ("on_step_end", 5)
    trainer.add_callback(call_on(event, lambda step, _: step == last_step and trainer._save_checkpoint(None, None)))
    with record_logs() as lines:
        train(trainer)
    assert gather(["written when this step has ended" in line for line in lines]) == [[True], []]
    assert [path.name for path in folder.iterdir()] == ["checkpoint-5"]
    assert torch.equal(train(make_trainer(folder, pipeline), True), train_uninterrupted(pipeline))


@cases(pipeline=PIPELINES)
def check_a_save_after_an_exception_in_the_optimizer_is_written(folder, pipeline):
    trainer = make_trainer(
        folder, pipeline, call_on("on_pre_optimizer_step", lambda step, _: step == 2 and interrupt())
    )
    with suppress(InterruptedError):
        trainer.train()
    trainer._save_checkpoint(trainer.model, None)
    assert find_checkpoint(folder) == str(folder / "checkpoint-2")
    assert len(list(folder.glob("checkpoint-2/ptcollect/*"))) == 2
    get_handle(trainer).finish()


def check_a_subclass_with_its_own_train_skips_an_interrupted_save_and_saves_after_an_error(folder):
    class OwnTrain(transformers.Trainer):
        def train(self, resume_from_checkpoint=None):
            with suppress(InterruptedError):
                super().train(transformers.trainer.get_last_checkpoint(self.args.output_dir))
            self._save_checkpoint(self.model, None)

    train(make_trainer(folder, "int8", max_steps=4))
    (folder / "checkpoint-8").mkdir(exist_ok=True)
    stop = call_on("on_pre_optimizer_step", lambda step, _: step == 5 and interrupt())
    train(make_trainer(folder, "int8", stop, trainer_class=OwnTrain))
    assert find_checkpoint(folder) == str(folder / "checkpoint-5")


@cases(slow_rank=in_turn([0, 1]), is_model_only=(False, True))
def check_every_rank_finds_all_files_when_a_save_has_ended(folder, slow_rank, is_model_only):
    class Slow(transformers.Trainer):
        def _save_checkpoint(self, model, trial):
            with mock.patch.object(self.state, "save_to_json", delay(self.state.save_to_json)):
                super()._save_checkpoint(model, trial)

        def _save_scaler(self, output_dir):
            delay(super()._save_scaler)(output_dir)

    def delay(function):
        return lambda path: (time.sleep(0.2 * (rank() == slow_rank)), function(path))

    seen = []
    look = call_on("on_save", lambda step, _: seen.append(sorted((folder / f"checkpoint-{step}").glob("*"))))
    train(make_trainer(folder, "sqrt8", look, trainer_class=Slow, max_steps=4, save_only_model=is_model_only))
    assert seen == [sorted((folder / "checkpoint-4").iterdir())]


@cases(pipeline=PIPELINES)
def check_a_callbacks_save_within_a_step_keeps_the_previous_checkpoint(folder, pipeline):
    trainer = make_trainer(folder, pipeline)
    save = call_on("on_optimizer_step", lambda step, _: step == 4 and trainer._save_checkpoint(trainer.model, None))
    trainer.add_callback(save)
    expected = train(trainer)
    for step in (4, 5):
        assert torch.equal(train(make_trainer(folder / "again", pipeline), folder / f"checkpoint-{step}"), expected)


@cases(subclass=("uploads within its own save", "copies the files from scratch"))
def check_a_subclass_that_copies_its_checkpoint_copies_the_state(folder, subclass):
    class Uploading(transformers.Trainer):
        def _save_checkpoint(self, model, trial):
            self.save_model("out/checkpoint-4", _internal_call=True)
            dist.barrier()
            if self.args.should_save:
                self._save_optimizer_and_scheduler("out/checkpoint-4")
                self.state.save_to_json("out/checkpoint-4/trainer_state.json")
                shutil.copytree("out/checkpoint-4", "remote")
            dist.barrier()

    class Copying(transformers.Trainer):
        def _save_checkpoint(self, model, trial):
            with mock.patch.object(self.args, "output_dir", "scratch"):
                super()._save_checkpoint(model, trial)
            dist.barrier()
            if self.args.should_save:
                shutil.copytree("scratch/checkpoint-4", "out/checkpoint-4", ignore=shutil.ignore_patterns("ptcollect"))

    kind, checkpoint = (Uploading, "remote") if "uploads" in subclass else (Copying, "out/checkpoint-4")
    cancel = call_on("on_step_end", lambda step, control: setattr(control, "should_save", step == 4))
    with use_disks(folder, "shared"):
        sync = SyncCallback(DILOCO)
        expected = train(make_trainer("out", None, cancel, sync, trainer_class=kind))
        assert torch.equal(train(make_trainer("again", "diloco"), checkpoint), expected)


@cases(pipeline=("sqrt8", "int8"), is_model_only=(False, True))
def check_training_continues_after_a_failed_upload_on_one_rank(folder, pipeline, is_model_only):
    class Uploading(transformers.Trainer):
        def _save_checkpoint(self, model, trial):
            super()._save_checkpoint(model, trial)
            if rank() == 0:
                raise ConnectionError

        def _maybe_log_save_evaluate(self, *args, **kwargs):
            with suppress(ConnectionError):
                super()._maybe_log_save_evaluate(*args, **kwargs)
            self.control.should_save = False

    final = train(make_trainer(folder, pipeline, trainer_class=Uploading, save_only_model=is_model_only))
    assert torch.equal(final, train_uninterrupted(pipeline))
    assert find_checkpoint(folder) == str(folder / "checkpoint-8")


def check_a_wrapper_of_get_last_checkpoint_still_skips_an_interrupted_save(folder):
    expected = train(make_trainer(folder, "int8"))
    (folder / "checkpoint-8" / "trainer_state.json").unlink(missing_ok=True)
    trainer, inner = make_trainer(folder, "int8"), transformers.trainer.get_last_checkpoint
    with mock.patch.object(transformers.trainer, "get_last_checkpoint", lambda path: inner(str(path))):
        assert torch.equal(train(trainer, True), expected)


def check_a_marker_that_a_mirror_has_kept_is_ignored(folder):
    class Mirrored(transformers.Trainer):
        def _save_optimizer_and_scheduler(self, output_dir):
            if rank() == 0:
                shutil.copytree(output_dir, folder / "mirror/checkpoint-4", dirs_exist_ok=True)
            super()._save_optimizer_and_scheduler(output_dir)

    train(make_trainer(folder, "sqrt8", max_steps=4))
    train(make_trainer(folder, "sqrt8", max_steps=4, trainer_class=Mirrored, logging_strategy="steps", logging_steps=1))
    assert find_checkpoint(folder / "mirror") is None
    if rank() == 0:
        shutil.copytree(folder / "checkpoint-4", folder / "mirror/checkpoint-4", dirs_exist_ok=True)
    assert find_checkpoint(folder / "mirror") == str(folder / "mirror/checkpoint-4")


@cases(file=("optimizer.pt", "model.safetensors", "rng_state_1.pth", "group0-rank1-of-2.pt", None))
def check_a_checkpoint_with_a_truncated_file_is_skipped(folder, file):
    train(make_trainer(folder, "int8"))
    if rank() == 0 and file:
        (path := next(folder.glob(f"checkpoint-8/**/{file}"))).write_bytes(path.read_bytes()[:-9])
    assert find_checkpoint(folder) == str(folder / ("checkpoint-4" if file else "checkpoint-8"))


def check_a_second_save_that_fails_before_it_writes_keeps_the_checkpoint(folder):
    trainer = make_trainer(folder, "int8")
    train(trainer)
    failure = mock.patch.object(trainer, "save_model", side_effect=RuntimeError("the device is lost"))
    with failure, pytest.raises(RuntimeError, match="the device is lost"):
        trainer._save_checkpoint(trainer.model, None)
    assert find_checkpoint(folder) == str(folder / "checkpoint-8")


def check_without_a_best_checkpoint_training_ends_with_the_average(folder):
    class EndsEarly(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, **kwargs):
            control.should_epoch_stop, self.weights = state.global_step == 5, flatten(model)

    options = {"eval_strategy": "steps", "eval_steps": 99, "save_steps": 99, "load_best_model_at_end": True}
    final = train(make_trainer(folder, "diloco", stop := EndsEarly(), max_steps=-1, num_train_epochs=1, **options))
    assert not is_replicated(stop.weights)
    torch.testing.assert_close(final, average(stop.weights).float())


def check_an_interrupted_overwrite_is_skipped_and_logged(folder):
    class Interrupted(transformers.Trainer):
        def _save_optimizer_and_scheduler(self, output_dir):
            raise InterruptedError

    train(make_trainer(folder, "sqrt8"))
    for _ in range(2):  # a second marker must not vouch for the files of the first attempt
        with suppress(InterruptedError):
            make_trainer(folder, "sqrt8", trainer_class=Interrupted, save_steps=8, learning_rate=0.1).train()
        with record_logs() as lines:
            assert find_checkpoint(folder) == str(folder / "checkpoint-4")
        assert len(lines) == 1
        assert f"skipping {folder}/checkpoint-8: its save was interrupted" in lines[0]
    train(make_trainer(folder, "sqrt8"), True)
    with record_logs() as lines:
        assert find_checkpoint(folder) == str(folder / "checkpoint-8")
    assert not lines


@cases(disks=("shared", "separate"), stop=("at the last step", "after an evaluation"))
def check_training_ends_with_the_best_model(folder, disks, stop):
    """The highest loss counts as best, so that the best checkpoint is the first. A delayed round is in flight."""
    options = {"eval_strategy": "epoch", "save_strategy": "epoch", "max_steps": 12 if "last" in stop else 30}
    options |= {"load_best_model_at_end": True, "greater_is_better": True}
    sync = SyncCallback("recipes.streaming_diloco(5, fragments=1, delay=3)")
    with use_disks(folder, disks):
        trainer = make_trainer("out", sync, transformers.EarlyStoppingCallback(1), **options)
        final = train(trainer)
        assert trainer.state.global_step == 12
        best = gather(Path("out/checkpoint-6/model.safetensors").resolve())[0]
    net = Net()
    net.load_state_dict(load_file(best))
    assert torch.equal(final, flatten(net))


# Lightning ----------------------------------------------------------------------------------------------------------


@cases(disks=("shared", "separate"))
def check_lightning_resumes_from_the_merged_folders_of_its_nodes(folder, disks):
    class Report(pl.Callback):
        def on_train_epoch_end(self, trainer, module):
            trainer.save_checkpoint("upload/run.ckpt")
            if rank() == 0 or disks == "separate":
                shutil.copytree("upload", folder / f"merged{trainer.current_epoch}", dirs_exist_ok=True)
                shutil.rmtree("upload")
            dist.barrier()

    with use_disks(folder, disks):
        expected = fit_weights(lightning.SyncCallback(DILOCO, gather=False), Report())
        assert not list(Path().iterdir())
        resumed = fit_weights(lightning.SyncCallback(DILOCO, gather=False), checkpoint=folder / "merged0" / "run.ckpt")
    assert torch.equal(resumed, expected)


@cases(own_directory=("is kept", "is deleted"))
def check_lightning_resumes_from_rank_0s_path_on_separate_disks(folder, own_directory):
    class Saver(pl.Callback):
        def on_train_epoch_end(self, trainer, module):
            own = Path(f"rank{rank()}")
            own.mkdir(exist_ok=True)
            trainer.save_checkpoint(own / f"epoch{trainer.current_epoch}.ckpt")
            if rank() == 1 and own_directory == "is deleted":
                shutil.rmtree(own)

    with use_disks(folder, "separate"):
        expected = fit_weights(lightning.SyncCallback(DILOCO, gather=False), Saver())
        if rank() == 1:
            Path("rank0").mkdir(exist_ok=True)
            shutil.copy(folder / "disk0/rank0/epoch0.ckpt", "rank0")
        resumed = fit_weights(lightning.SyncCallback(DILOCO, gather=False), checkpoint="rank0/epoch0.ckpt")
    assert torch.equal(resumed, expected)


@cases(disks=("shared", "separate"))
def check_lightning_leaves_the_directories_of_other_ranks_alone(folder, disks):
    class Saver(pl.Callback):
        """Rank 0 alone decides that the second checkpoint is the best."""

        def on_train_epoch_end(self, trainer, module):
            trainer.save_checkpoint("best/run.ckpt" if (rank(), trainer.current_epoch) == (0, 1) else "last/run.ckpt")

    with use_disks(folder, disks):
        fit(lightning.SyncCallback(DILOCO, gather=False), Saver())
        steps = sorted(str(path) for path in Path().glob("*/*.ptcollect/*"))
    assert steps == ["best/run.ckpt.ptcollect/step-8", "last/run.ckpt.ptcollect/step-4"]


@cases(disks=("shared", "separate"), fails=in_turn([True, False]))
def check_a_background_save_keeps_the_state_until_its_file_is_replaced(folder, disks, fails):
    has_ended = threading.Event()

    class SlowDisk(TorchCheckpointIO):
        def save_checkpoint(self, checkpoint, *args, **kwargs):
            if checkpoint["epoch"] > 0:
                has_ended.wait(60)
            if checkpoint["epoch"] > 0 and fails:
                raise OSError(errno.ENOSPC, "No space left on device")
            super().save_checkpoint(checkpoint, *args, **kwargs)

    class Saver(pl.Callback):
        def on_train_epoch_end(self, trainer, module):
            trainer.save_checkpoint("out/last.ckpt")

        def on_train_end(self, trainer, module):
            has_ended.set()

    with use_disks(folder, disks):
        saver, plugins = Saver(), [AsyncCheckpointIO(SlowDisk())]
        with suppress(OSError):
            fit(lightning.SyncCallback("int8", gather=False), saver, plugins=plugins, max_epochs=3, waits=False)
        dist.barrier()
        steps = gather(sorted(path.name for path in Path("out/last.ckpt.ptcollect").iterdir()))
        assert all("step-4" in each for each in steps) if fails else steps[0] == ["step-12"]
        if disks == "separate" and rank() == 1:
            shutil.copy(folder / "disk0/out/last.ckpt", "out")
        resumed = fit_weights(lightning.SyncCallback("int8", gather=False), checkpoint="out/last.ckpt", max_epochs=4)
        assert torch.equal(resumed, fit_weights(lightning.SyncCallback("int8"), max_epochs=4))


def fit_again(folder, between, pipeline=DILOCO):
    """Return the weights before and after a second fit at a rate of 0, in which only the outer momentum acts."""
    saver = ModelCheckpoint(folder, "{step}", save_top_k=-1)
    trainer = fit(lightning.SyncCallback(pipeline), saver, max_epochs=3)
    module, batches = trainer.lightning_module, torch.stack([make_batch(step) for step in range(4)])
    between(trainer, module, batches)
    before, module.rate, trainer.fit_loop.max_epochs = flatten(module), 0.0, 6
    trainer.fit(module, batches)
    return before, flatten(module)


def check_a_second_fit_starts_from_the_weights_that_lightning_has_loaded(folder):
    def load(step):
        return lambda trainer, module, batches: trainer.validate(module, batches, folder / f"step={step}.ckpt", False)

    last, continued = fit_again(folder, lambda *_: None)
    assert not torch.equal(last, continued)
    assert torch.equal(fit_again(folder / "same", load(12))[1], continued), "the same weights keep their momentum"
    loaded, final = fit_again(folder / "earlier", load(4))
    assert not torch.equal(loaded, last)
    assert torch.equal(final, loaded)


def check_a_second_fit_starts_from_a_layer_that_was_initialized_again(folder):
    def initialize(trainer, module, _):
        module.net.layers[2].load_state_dict(Net().layers[2].state_dict())

    before, final = fit_again(folder, initialize)
    assert torch.equal(final[-72:], before[-72:])
    assert not torch.equal(final, before), "the other layer keeps its momentum"
    before, final = fit_again(folder / "delay", initialize, "chain(streaming_diloco(3, delay=1), average())")
    assert torch.equal(final[-72:], before[-72:])


def check_the_other_ranks_may_pass_no_path(folder):
    trainer = fit(lightning.SyncCallback("int8", gather=False), max_epochs=1)
    trainer.save_checkpoint(None if rank() else folder / "run.ckpt")
    resumed = fit_weights(lightning.SyncCallback("int8"), checkpoint=folder / "run.ckpt")
    assert torch.equal(resumed, fit_weights(lightning.SyncCallback("int8")))


def check_a_load_on_one_rank_does_not_hang_the_second_fit(folder):
    def load(trainer, module, _):
        if rank() == 0:
            trainer.callbacks[0].on_load_checkpoint(trainer, module, {})

    assert torch.equal(fit_again(folder / "loaded", load)[1], fit_again(folder, lambda *_: None)[1])


def check_lightning_says_how_to_switch_pipelines(folder):
    fit(lightning.SyncCallback("int8"), ModelCheckpoint(folder, "{step}"), max_epochs=1)
    advice = r'delete checkpoint\["callbacks"\]\["SyncCallback"\] in the module\'s on_load_checkpoint'
    with pytest.raises(pc.PipelineError, match=advice):
        fit(lightning.SyncCallback("sqrt8"), checkpoint=folder / "step=4.ckpt")

    def follow_advice(checkpoint):
        del checkpoint["callbacks"]["SyncCallback"]

    assert fit(lightning.SyncCallback("sqrt8"), checkpoint=folder / "step=4.ckpt", edit=follow_advice).global_step == 8


# accelerate ---------------------------------------------------------------------------------------------------------


def save_run(pipeline, folder, steps):
    run = Run(pipeline)
    run.train(0, steps)
    run.accelerator.save_state(str(folder))
    dist.barrier()
    return run


def check_a_stateless_save_removes_the_old_state(folder):
    save_run("diloco", folder, 4)
    with pytest.raises(pc.PipelineError, match=f"To switch pipelines, delete the folder {folder}/ptcollect"):
        Run("sqrt8").accelerator.load_state(str(folder))
    dist.barrier()
    expected, resumed = flatten(save_run("sqrt8", folder, 9).net), Run("diloco")
    resumed.accelerator.load_state(str(folder))
    assert torch.equal(flatten(resumed.net), expected)


@cases(pipeline=("sqrt8", *PIPELINES))
def check_a_save_that_fails_before_accelerate_writes_keeps_the_old_state(folder, pipeline):
    def fail(*_):
        raise InterruptedError

    saved = "int8" if pipeline == "sqrt8" else pipeline
    expected, run = save_run(saved, folder, 4).train(4, 8), Run(pipeline)
    run.train(0, 7)
    run.accelerator.register_save_state_pre_hook(fail)
    with suppress(InterruptedError):
        run.accelerator.save_state(str(folder))
    dist.barrier()
    (folder / "scores.json").write_text("{}")
    resumed = Run(saved)
    resumed.accelerator.load_state(str(folder))
    assert torch.equal(resumed.train(4, 8), expected)


@cases(pipeline=PIPELINES)
def check_a_subclass_that_copies_its_folder_after_saving_gets_the_new_state(folder, pipeline):
    class Uploading(accelerate.Accelerator):
        def save_state(self, output_dir):
            super().save_state(output_dir)
            dist.barrier()
            if rank() == 0:
                shutil.copytree(output_dir, folder / "copy", dirs_exist_ok=True)
            dist.barrier()

    run = Run(pipeline)
    run.accelerator.__class__ = Uploading
    for stop in (2, 4):
        run.train(stop - 2, stop)
        run.accelerator.save_state(str(folder / "latest"))
    resumed = Run(pipeline)
    resumed.accelerator.load_state(str(folder / "copy"))
    assert torch.equal(resumed.train(4, 8), run.train(4, 8))


@cases(draft=("of an ended save", "truncated"))
def check_a_draft_that_a_mirror_has_kept_is_ignored(folder, draft):
    expected = save_run("int8", folder, 4).train(4, 8)
    part = folder / "ptcollect" / f"group0-rank{rank()}-of-2.pt"
    (copy := Path(f"{part}.new")).write_bytes(part.read_bytes()[: 99 if draft == "truncated" else None])
    os.utime(copy, (0, 0))
    resumed = Run("int8")
    resumed.accelerator.load_state(str(folder))
    assert torch.equal(resumed.train(4, 8), expected)


@cases(second=("sqrt8", "int8"), registers=(False, True))
def check_two_handles_on_one_model_resume_exactly(folder, second, registers):
    alone = [dist.new_group([each]) for each in range(2)][rank()]

    def build():
        run = Run("diloco")
        pc.integrations.accelerate.attach(second, run.accelerator, run.model, group=alone)
        if registers:
            run.accelerator.register_for_checkpointing(run.handle)
        return run

    run = build()
    assert not is_replicated(run.train(0, 4))
    run.accelerator.save_state(str(folder))
    dist.barrier()
    resumed = build()
    resumed.accelerator.load_state(str(folder))
    assert torch.equal(resumed.train(4, 8), run.train(4, 8))


def check_a_registered_handle_resumes_from_accelerates_files_alone(folder):
    """0.12 wrote no other copy of the state if a stateless handle followed."""
    run, resumed = Run("diloco"), Run("diloco")
    for each in (run, resumed):
        each.accelerator.register_for_checkpointing(each.handle)
    run.train(0, 4)
    run.accelerator.save_state(str(folder))
    dist.barrier()
    if rank() == 0:
        shutil.rmtree(folder / "ptcollect")
    dist.barrier()
    resumed.accelerator.load_state(str(folder))
    assert torch.equal(resumed.train(4, 8), run.train(4, 8))


# Nodes that swap their ranks ----------------------------------------------------------------------------------------


@cases(pipeline=PIPELINES, framework=("Trainer", "accelerate"))
def check_nodes_that_swap_their_ranks_resume_from_their_own_disks(folder, pipeline, framework):
    def copy_values(handle):
        return flatten(handle.state), flatten(handle._arguments.model)

    def run_trainer(checkpoint=None):
        def record(step, _):
            values[step] = copy_values(sync.handle)

        sync, values = SyncCallback(PIPELINES[pipeline]), {}
        train(make_trainer("out", sync, call_on("on_step_begin", record), save_on_each_node=True), checkpoint)
        return values[4]

    def run_accelerate(checkpoint=None):
        run = Run(pipeline, save_on_each_node=True)
        if checkpoint:
            run.accelerator.load_state(checkpoint)
        else:
            run.train(0, 4)
            run.accelerator.save_state("out/checkpoint-4")
        return copy_values(run.handle)

    run = run_trainer if framework == "Trainer" else run_accelerate
    with use_disks(folder, "separate"), pytest.MonkeyPatch.context() as patch:
        saved = gather(run())
        patch.chdir(folder / f"disk{1 - rank()}")
        resumed = run("out/checkpoint-4")
    assert not all(map(torch.equal, *saved))
    torch.testing.assert_close(resumed, saved[1 - rank()], rtol=0, atol=0)
