"""Checks resuming the Trainer from separate disks, at another world size, after preemption, and from corrupt files."""

import os
import re
import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from benchmarks.harness.trainers import rank
from tests.integrations.cases import PIPELINES, average, cases, flatten, is_replicated, use_own_disk
from tests.integrations.trainer_runs import call_on, get_handle, make_trainer, train, train_uninterrupted
from tests.support.ranks import in_turn


def copy_own_values(trainer, pipeline):
    """Return a flat copy of the per-rank state: the residuals for "int8", and otherwise the weights."""
    return flatten(get_handle(trainer).state["error_feedback"] if pipeline == "int8" else trainer.model)


@cases(pipeline=PIPELINES)
def check_separate_disks_resume_exactly(folder, pipeline):
    with use_own_disk(folder):
        train(make_trainer("out", pipeline, save_on_each_node=True))
        assert [path.name for path in Path("out/checkpoint-4/ptcollect").iterdir()] == [f"group0-rank{rank()}-of-2.pt"]
        resumed = train(make_trainer("out", pipeline, save_on_each_node=True), "out/checkpoint-4")
    assert torch.equal(resumed, train_uninterrupted(pipeline))


@cases(pipeline=PIPELINES)
def check_two_ranks_save(folder, pipeline):
    """Save a two-rank checkpoint, and the float64 mean of its per-rank state, for the checks at other world sizes."""
    values = {}
    trainer = make_trainer(folder, pipeline)
    trainer.add_callback(call_on("on_save", lambda step, _: values.update({step: copy_own_values(trainer, pipeline)})))
    train(trainer)
    assert not is_replicated(values[4])
    torch.save(average(values[4]), folder / f"mean{rank()}.pt")


def assert_resuming_preserves_the_mean(folder, pipeline):
    saved, values = folder.with_name(f"trainer_resuming.two_ranks_save,pipeline={pipeline}"), []
    trainer = make_trainer(folder, pipeline, save_strategy="no")
    trainer.add_callback(call_on("on_step_begin", lambda *_: values.append(copy_own_values(trainer, pipeline))))
    assert is_replicated(train(trainer, saved / "checkpoint-4"))
    assert get_handle(trainer).state["step"] == 8
    expected = torch.load(saved / "mean0.pt")
    torch.testing.assert_close(average(values[0]), expected, rtol=0, atol=1e-6 * expected.abs().max().item())
    assert pipeline == "int8" or is_replicated(values[0])


@cases(4, after="trainer_resuming.two_ranks_save,pipeline={pipeline}", pipeline=PIPELINES)
def check_more_ranks_preserve_the_mean(folder, pipeline):
    assert_resuming_preserves_the_mean(folder, pipeline)


@cases(1, after="trainer_resuming.two_ranks_save,pipeline={pipeline}", pipeline=PIPELINES)
def check_fewer_ranks_preserve_the_mean(folder, pipeline):
    assert_resuming_preserves_the_mean(folder, pipeline)


def lose_the_race_for_the_sentinel():
    """Return a patch that emulates another rank deleting the Trainer's incomplete-checkpoint marker first.

    On a shared disk, that can happen between this rank's check for the file and its removal.
    """
    remove = os.remove

    def remove_second(path, **options):
        remove(path, **options)
        if Path(path).name == "checkpoint-is-incomplete.txt":
            remove(path, **options)

    return mock.patch("os.remove", remove_second)


@cases(pipeline=in_turn(PIPELINES), signal=("before_step", "in_backward", "in_optimizer"))
def check_the_preemption_checkpoint_resumes_exactly(folder, pipeline, signal):
    """Check that a checkpoint saved on a preemption signal during the fifth step resumes exactly."""
    trainer = make_trainer(folder, pipeline, save_strategy="no", enable_jit_checkpoint=True)
    manager = next(each.jit_manager for each in trainer.callback_handler.callbacks if hasattr(each, "jit_manager"))

    def request_checkpoint(step, _):
        if step == 4:
            manager.is_checkpoint_requested = True  # as the handler of SIGTERM does

    # The Trainer saves at its next event: the beginning of the step, before the optimizer, or the end of the step.
    event = {"before_step": "on_step_end", "in_backward": "on_step_begin", "in_optimizer": "on_optimizer_step"}[signal]
    trainer.add_callback(call_on(event, request_checkpoint))
    with lose_the_race_for_the_sentinel():
        train(trainer)
    assert [path.name for path in folder.iterdir()] == [f"checkpoint-{4 if signal == 'before_step' else 5}"]
    resumed = train(make_trainer(folder, pipeline, save_strategy="no"), True)
    torch.testing.assert_close(resumed, train_uninterrupted(pipeline), rtol=0, atol=0)


@cases(pipeline=PIPELINES, damaged=in_turn([0, 1]))
def check_a_damaged_part_raises_on_all_ranks(folder, pipeline, damaged):
    train(make_trainer(folder, pipeline))
    name = f"ptcollect/group0-rank{damaged}-of-2.pt"
    part = folder / "checkpoint-4" / name
    intact, path = part.read_bytes(), re.escape(str(part))
    damages = [
        (intact[: len(intact) // 2], f"cannot read {path}"),
        (b"", f"cannot read {path}"),
        (
            (folder / "checkpoint-8" / name).read_bytes(),
            f"{path} was saved at step 8" if damaged else "rank 0 finds no",
        ),
    ]
    for content, message in damages:
        dist.barrier()
        if rank() == 0:
            part.write_bytes(content)
        dist.barrier()
        with pytest.raises(pc.PipelineError, match=message):
            train(make_trainer(folder, pipeline), folder / "checkpoint-4")


def check_a_disk_without_parts_raises_on_all_ranks(folder):
    with use_own_disk(folder):
        train(make_trainer("out", "diloco", save_on_each_node=True))
        if rank() == 1:
            shutil.rmtree("out/checkpoint-4/ptcollect")
        with pytest.raises(pc.PipelineError, match=r"rank 1 finds no state file .* in out/checkpoint-4/ptcollect"):
            train(make_trainer("out", "diloco", save_on_each_node=True), "out/checkpoint-4")


@cases(pipeline=PIPELINES)
def check_fewer_ranks_name_a_part_that_is_missing(folder, pipeline):
    train(make_trainer(folder, pipeline))
    if rank() == 0:  # as if a third rank had saved to a disk that is gone
        for path in sorted((folder / "checkpoint-4" / "ptcollect").iterdir()):
            path.rename(path.with_name(path.name.replace("of-2", "of-3")))
    dist.barrier()
    with pytest.raises(pc.PipelineError, match=r"rank 0 needs .*group0-rank2-of-3.pt to resume on fewer ranks"):
        train(make_trainer(folder, pipeline), folder / "checkpoint-4")


@cases()
def check_saving_only_the_model_removes_the_parts_of_an_earlier_run(folder):
    train(make_trainer(folder, "diloco"))
    assert (folder / "checkpoint-4" / "ptcollect").exists()
    dist.barrier()
    train(make_trainer(folder, "diloco", save_only_model=True))
    assert not (folder / "checkpoint-4" / "ptcollect").exists()
