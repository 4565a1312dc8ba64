"""Checks how the Hugging Face Trainer saves checkpoints: interrupted saves, rotation, and saves on only one rank."""

from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import transformers

from benchmarks.harness.trainers import rank
from ptcollect.integrations.transformers import find_checkpoint
from tests.integrations.cases import cases, gather, is_replicated, record_warnings, use_own_disk
from tests.integrations.trainer_runs import call_on, make_trainer, train, train_uninterrupted

STAGES = ("part", "model", "optimizer", "random_state", "trainer_state")
ROTATION = (
    (transformers.trainer, "rotate_checkpoints")
    if hasattr(transformers.trainer, "rotate_checkpoints")
    else (transformers.Trainer, "_rotate_checkpoints")  # transformers 4
)


def interrupt(*args, **kwargs):
    raise InterruptedError("the save was interrupted")


def make_independent_trainer(out, callback, **options):
    """Return a Trainer that saves without collectives, by disabling `store_flos`, which sums FLOPs over the ranks."""
    trainer = make_trainer(out, "diloco", callback, **options)
    trainer.store_flos = lambda: None
    return trainer


def interrupt_stage(patch, trainer, stage):
    """Make this rank's next checkpoint save fail at `stage`.

    The stages "part" (this rank's ptcollect state) and "trainer_state" write the files that mark a checkpoint as
    complete. Failing at either stage leaves a truncated file.
    """

    def write_half_a_part(state, file, save=torch.save):
        if isinstance(file, str):  # one of the Trainer's files
            return save(state, file)
        file.write(b"PK")
        return interrupt()

    def write_half_the_state(path):
        Path(path).write_text("{")
        interrupt()

    targets = {
        "part": (torch, "save", write_half_a_part),
        "model": (trainer, "save_model", interrupt),
        "optimizer": (trainer, "_save_optimizer_and_scheduler", interrupt),
        "random_state": (trainer, "_save_rng_state", interrupt),
        "trainer_state": (trainer.state, "save_to_json", write_half_the_state),
    }
    patch.setattr(*targets[stage])


def assert_resumes_from(step, out, **options):
    """Resume a DiLoCo run with ``resume_from_checkpoint=True``, and compare it with the uninterrupted one."""
    assert find_checkpoint(out) == str(out / f"checkpoint-{step}")
    steps = []
    trainer = make_trainer(out, "diloco", call_on("on_step_begin", lambda step, _: steps.append(step)), **options)
    assert torch.equal(train(trainer, True), train_uninterrupted("diloco"))
    assert steps[0] == step


def assert_survives_interruption(out, stage, failing_rank, **options):
    def prepare_failure(step, _):
        if step == 8:
            patch.setattr(trainer.accelerator, "wait_for_everyone", interrupt)  # a barrier fails if a peer has died
            if rank() == failing_rank:
                interrupt_stage(patch, trainer, stage)

    options |= {"save_total_limit": 1}
    trainer = make_independent_trainer(out, call_on("on_step_end", prepare_failure), **options)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Exception, match="the save was interrupted"):
        trainer.train()
    dist.barrier()
    assert_resumes_from(4, out, **options)
    assert find_checkpoint(out) == str(out / "checkpoint-8"), "the repeated save completes the folder"
    assert [path.name for path in out.iterdir()] == ["checkpoint-8"]


@cases(stage=STAGES)
def check_resuming_skips_an_interrupted_save(folder, stage):
    assert_survives_interruption(folder, stage, failing_rank=0)


@cases(stage=("part", "random_state"))
def check_resuming_skips_a_save_that_only_rank_0_completed(folder, stage):
    assert_survives_interruption(folder, stage, failing_rank=1)


@cases(stage=("part", "trainer_state"))
def check_resuming_skips_a_save_that_only_one_disk_completed(folder, stage):
    with use_own_disk(folder):
        assert_survives_interruption(Path("out"), stage, failing_rank=1, save_on_each_node=True)


def check_all_parts_exist_before_rotation(folder):
    """Check that every rank's state file is written before the Trainer deletes older checkpoints.

    That rotation is also the last stage at which a save can be interrupted, and the checkpoint is complete by then.
    """
    parts = []

    def list_parts_and_fail(*args, **kwargs):
        parts.extend(sorted(path.name for path in (folder / "checkpoint-4" / "ptcollect").iterdir()))
        interrupt()

    trainer = make_trainer(folder, "diloco", call_on("on_save", interrupt), save_total_limit=1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*ROTATION, list_parts_and_fail)
        with pytest.raises(InterruptedError, match="the save was interrupted"):
            trainer.train()
    assert gather(parts)[0] == ["group0-rank0-of-2.pt", "group0-rank1-of-2.pt"]
    assert_resumes_from(4, folder)


def check_no_complete_checkpoint(folder):
    assert find_checkpoint(folder / "missing") is None
    for name in ("checkpoint-4", "checkpoint-best"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    (folder / "checkpoint-best" / "trainer_state.json").touch()
    assert find_checkpoint(folder) is None
    with pytest.raises(ValueError, match="No valid checkpoint found"):
        make_trainer(folder, "diloco").train(True)


@cases(saving_rank=(0, 1), disks=("shared", "separate"))
def check_a_save_on_one_rank_does_not_wait(folder, saving_rank, disks):
    def request_save(step, control):
        control.should_save = step == 4 or (step == 5 and rank() == saving_rank)

    is_shared = disks == "shared"
    out, options = folder if is_shared else Path("out"), {"save_on_each_node": not is_shared}
    with nullcontext() if is_shared else use_own_disk(folder):
        trainer = make_independent_trainer(out, call_on("on_step_end", request_save), **options)
        assert torch.equal(train(trainer), train_uninterrupted("diloco"))
        if is_shared and saving_rank == 0:  # all ranks find the Trainer's files and the first rank's part
            assert find_checkpoint(out) == str(out / "checkpoint-5")
            with record_warnings("only the first of 2 ranks saved the checkpoint of step 5") as caught:
                assert is_replicated(train(make_trainer(out, "diloco", save_strategy="no"), True))
            assert gather(len(caught)) == [0, 1]
        else:
            assert_resumes_from(4, out, save_strategy="no", **options)
