"""Checks that state is loaded only with the save that wrote it, and that the loss of some of it raises."""

import re
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint

import ptcollect as pc
from benchmarks.harness.trainers import rank
from ptcollect.integrations import lightning
from ptcollect.integrations.transformers import SyncCallback, find_checkpoint
from tests.integrations.accelerate_runs import Run
from tests.integrations.cases import PIPELINES, cases, flatten, gather, record_logs, record_warnings
from tests.integrations.check_like_off import Selective
from tests.integrations.lightning_runs import fit, fit_weights
from tests.integrations.trainer_runs import call_on, make_trainer, train, train_uninterrupted

FRAMEWORKS = ("Trainer", "accelerate")
DILOCO = PIPELINES["diloco"]


def save(framework, pipeline, folder, *, steps=4, start=None):
    """Write the checkpoint ``folder / "checkpoint-4"``, which accelerate does after any number of `steps`."""
    if framework == "Trainer":
        train(make_trainer(folder, pipeline, max_steps=4, learning_rate=0.01 * steps), start)
    else:
        run = Run(pipeline)
        if start:
            run.accelerator.load_state(str(start))
        run.train(0, steps)
        run.accelerator.save_state(str(folder / "checkpoint-4"))
        dist.barrier()
    return folder / "checkpoint-4"


def resume(framework, pipeline, checkpoint):
    """Return the weights after four more steps."""
    if framework == "Trainer":
        return train(make_trainer(checkpoint.parent, pipeline, save_strategy="no"), checkpoint)
    run = Run(pipeline)
    run.accelerator.load_state(str(checkpoint))
    return run.train(4, 8)


def edit_files(function, *args, **kwargs):
    dist.barrier()
    if rank() == 0:
        function(*args, **kwargs)
    dist.barrier()


@cases(framework=FRAMEWORKS, pipeline=PIPELINES, resumed_with=("the same pipeline", "sqrt8"))
def check_a_checkpoint_that_a_baseline_has_overwritten_has_no_state(folder, framework, pipeline, resumed_with):
    save(framework, pipeline, folder / "used")
    used, clean = (save(framework, "off", folder / name, steps=7) for name in ("used", "clean"))
    assert list(used.glob("ptcollect/*.pt"))
    pipeline = "sqrt8" if resumed_with == "sqrt8" else pipeline
    assert torch.equal(resume(framework, pipeline, used), resume(framework, pipeline, clean))


@cases(framework=FRAMEWORKS)
def check_a_baseline_that_resumes_does_not_pass_the_record_on(folder, framework):
    start = save(framework, "diloco", folder)
    if framework == "Trainer":
        train(make_trainer(folder, "off", max_steps=6, restore_callback_states_from_checkpoint=True), start)
    checkpoint = folder / "checkpoint-6" if framework == "Trainer" else save(framework, "off", folder, start=start)
    with record_logs() as lines:
        resume(framework, "diloco", checkpoint)
    assert ["has no state of" in line for line in lines] == [True]


@cases(framework=FRAMEWORKS)
def check_an_upload_that_deletes_nothing_ignores_the_parts_of_another_world_size(folder, framework):
    older, newer = save(framework, "diloco", folder / "older", steps=7), save(framework, "diloco", folder / "newer")
    expected = resume(framework, "diloco", newer)
    edit_files(shutil.copy, older / "ptcollect/group0-rank0-of-2.pt", newer / "ptcollect/group0-rank0-of-1.pt")
    assert torch.equal(resume(framework, "diloco", newer), expected)


@cases(framework=FRAMEWORKS, omitted=("the subfolder", "the subfolder over an older upload", "the second part"))
def check_an_upload_that_omits_state_raises_and_says_how_to_go_on(folder, framework, omitted):
    checkpoint, upload = save(framework, "diloco", folder / "saved"), folder / "upload/checkpoint-4"
    if "older" in omitted:
        save(framework, "diloco", upload.parent, steps=7)
    ignore = shutil.ignore_patterns("*-rank1-*" if omitted == "the second part" else "ptcollect")
    edit_files(shutil.copytree, checkpoint, upload, ignore=ignore, dirs_exist_ok=True)
    problem = "rank 1 needs .*group0-rank1-of-2.pt" if omitted == "the second part" else "has no file of that save"
    with pytest.raises(pc.PipelineError, match=f"{problem}.*delete the folder {upload}/ptcollect") as caught:
        resume(framework, "diloco", upload)

    edit_files(Path(re.search(r"create the empty file (.+)\. To", str(caught.value))[1]).touch)
    with record_warnings("only the first of 2 ranks saved") as warned, record_logs() as lines:
        resume(framework, "diloco", upload)
    assert (any(gather(len(warned))), len(lines)) == ((True, 0) if omitted == "the second part" else (False, 1))

    save(framework, "diloco", upload.parent)
    edit_files(shutil.rmtree, upload / "ptcollect")
    with pytest.raises(pc.PipelineError, match="has no file of that save"):  # the file was for the earlier save
        resume(framework, "diloco", upload)


@cases(framework=FRAMEWORKS)
def check_a_stateless_pipeline_needs_no_state(folder, framework):
    checkpoint = save(framework, "int8", folder)
    edit_files(shutil.rmtree, checkpoint / "ptcollect")
    assert torch.equal(resume(framework, "ring_reduce()", checkpoint), resume(framework, "off", checkpoint))


def check_accelerate_resumes_without_its_random_states(folder):
    checkpoint = save("accelerate", "diloco", folder)
    expected = resume("accelerate", "diloco", checkpoint)
    dist.barrier()
    (checkpoint / f"random_states_{rank()}.pkl").unlink()
    dist.barrier()
    assert torch.equal(resume("accelerate", "diloco", checkpoint), expected)


def check_accelerate_still_restores_its_random_states(folder):
    run = Run("int8")
    torch.manual_seed(rank())
    run.accelerator.save_state(str(folder))
    dist.barrier()
    expected = torch.rand(3)
    Run("off").accelerator.load_state(str(folder))
    assert torch.equal(torch.rand(3), expected)
    assert not list(folder.glob("*draft*"))


def check_a_save_of_the_average_on_the_main_process_resumes(folder):
    run = Run("diloco")
    own = run.train(0, 4)
    with run.handle.averaged():
        if rank() == 0:
            run.accelerator.save_state(str(folder))
    dist.barrier()
    resumed = Run("diloco")
    with record_warnings("only the first of 2 ranks saved"):
        resumed.accelerator.load_state(str(folder))
    assert torch.equal(flatten(resumed.net), gather(own)[0])


@cases(overwrites=(False, True))
def check_a_skipped_save_leaves_the_folders_alone(folder, overwrites):
    if overwrites:
        train(make_trainer(folder, "int8"))
    train(make_trainer(folder, "int8", trainer_class=Selective, save_steps=2, learning_rate=0.1))
    assert {path.name[-1] for path in folder.iterdir()} == set("248" if overwrites else "28")
    if overwrites:
        resumed = train(make_trainer(folder, "int8", save_strategy="no"), folder / "checkpoint-4")
        assert torch.equal(resumed, train_uninterrupted("int8"))


@cases(subclass=("saves on the first rank alone", "alone and then waits", "writes all files by hand"))
def check_a_save_that_leaves_out_the_trainers_steps_has_all_parts(folder, subclass):
    class Unusual(transformers.Trainer):
        def store_flos(self):
            pass

        def _save_checkpoint(self, model, trial):
            path = folder / f"checkpoint-{self.state.global_step}"
            if self.args.should_save and "alone" in subclass:
                super()._save_checkpoint(model, trial)
            elif self.args.should_save:
                self._save(path)
                self._save_optimizer_and_scheduler(path)
                type(self.state).save_to_json(self.state, path / "trainer_state.json")
            if "waits" in subclass:
                self.accelerator.wait_for_everyone()

    train(make_trainer(folder, "diloco", trainer_class=Unusual))
    assert torch.equal(resume("Trainer", "diloco", folder / "checkpoint-4"), train_uninterrupted("diloco"))


def check_a_subclass_may_write_the_weights_again_after_the_save(folder):
    class Exporting(transformers.Trainer):
        def _save_checkpoint(self, model, trial):
            super()._save_checkpoint(model, trial)
            self.save_model(folder / f"checkpoint-{self.state.global_step}")

    train(make_trainer(folder, "sqrt8", trainer_class=Exporting))
    assert find_checkpoint(folder) == str(folder / "checkpoint-8")


def check_an_overwrite_that_is_interrupted_just_after_the_weights_is_skipped(folder):
    class Interrupted(transformers.Trainer):
        def save_model(self, *args, **kwargs):
            super().save_model(*args, **kwargs)
            raise KeyboardInterrupt

    train(make_trainer(folder, "sqrt8"))
    with suppress(KeyboardInterrupt):
        make_trainer(folder, "sqrt8", trainer_class=Interrupted, save_steps=8).train()
    assert find_checkpoint(folder) == str(folder / "checkpoint-4")


def check_a_callbacks_save_on_all_ranks_needs_all_parts(folder):
    trainer = make_trainer(folder, "diloco", save_strategy="no")
    trainer.add_callback(call_on("on_step_begin", lambda step, _: step == 4 and trainer._save_checkpoint(None, None)))
    train(trainer)
    edit_files((folder / "checkpoint-4/ptcollect/group0-rank1-of-2.pt").unlink)
    with pytest.raises(pc.PipelineError, match="rank 1 needs"):
        resume("Trainer", "diloco", folder / "checkpoint-4")


def check_only_the_members_of_a_group_attach_under_accelerate(folder):
    run, first = Run("off"), dist.new_group([0])
    if rank() == 0:
        pc.integrations.accelerate.attach("int8", run.accelerator, run.model, group=first).remove()
    assert gather(rank()) == [0, 1]


def check_a_save_after_training_has_the_state_and_an_export_names_none(folder):
    trainer = make_trainer(folder, "int8", max_steps=4, save_strategy="no", lr_scheduler_type="constant")
    train(trainer)
    trainer.save_state()
    trainer._save_checkpoint(trainer.model, None)
    dist.barrier()
    assert "ptcollect" not in (folder / "trainer_state.json").read_text()
    steps, sync = [], SyncCallback("int8")
    record = call_on("on_step_begin", lambda *_: steps.append(sync.handle.state["step"]))
    train(make_trainer(folder, sync, record, save_strategy="no"), folder / "checkpoint-4")
    assert steps[0] == 4


# Lightning ----------------------------------------------------------------------------------------------------------


@cases(change=("the file is copied", "both are renamed", "the file is copied over another run's"))
def check_lightning_finds_the_folder_of_a_file_with_another_name(folder, change):
    sync = lightning.SyncCallback(DILOCO, gather=False)
    if "another" in change:
        fit(sync, ModelCheckpoint(folder, "last"), max_epochs=1, gradient_clip_val=1e-9)
    expected = fit_weights(sync, ModelCheckpoint(folder, "{step}", save_top_k=-1))
    edit_files(shutil.copy, folder / "step=4.ckpt", folder / "last.ckpt")
    if "renamed" in change:
        edit_files(shutil.move, folder / "step=4.ckpt.ptcollect", folder / "last.ckpt.ptcollect")
    assert torch.equal(fit_weights(sync, checkpoint=folder / "last.ckpt"), expected)


def check_a_lightning_callback_may_nest_its_state(folder):
    class Nesting(lightning.SyncCallback):
        def state_dict(self):
            return {"sync": super().state_dict()}

        def load_state_dict(self, state_dict):
            super().load_state_dict(state_dict["sync"])

    expected = fit_weights(Nesting(DILOCO, gather=False), ModelCheckpoint(folder, "{step}", save_top_k=-1))
    assert torch.equal(fit_weights(Nesting(DILOCO), checkpoint=folder / "step=4.ckpt"), expected)


def check_lightning_raises_without_the_part_of_another_node(folder):
    fit(lightning.SyncCallback(DILOCO, gather=False), ModelCheckpoint(folder, "run"), max_epochs=1)
    edit_files((folder / "run.ckpt.ptcollect/step-4/group0-rank1-of-2.pt").unlink)
    with pytest.raises(pc.PipelineError, match=r"rank 1 needs .*rank1-of-2.pt.*on_load_checkpoint"):
        fit(lightning.SyncCallback(DILOCO, gather=False), checkpoint=folder / "run.ckpt")


def check_a_requeue_does_not_take_a_folder_for_a_checkpoint(folder):
    trainer = fit(lightning.SyncCallback("int8", gather=False), max_epochs=1)
    for number in (1, 2):
        trainer.save_checkpoint(folder / f"hpc_ckpt_{number}.ckpt")
    edit_files((folder / "hpc_ckpt_2.ckpt").unlink)  # as if its save had been killed
    resumed = fit_weights(lightning.SyncCallback("int8"), checkpoint="hpc", default_root_dir=folder)
    assert torch.equal(resumed, fit_weights(lightning.SyncCallback("int8")))
