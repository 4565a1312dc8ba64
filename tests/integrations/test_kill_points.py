"""After a kill or a full disk at any file operation of a save, the last good checkpoint resumes bitwise.

A sweep makes one rank fail at its first operation of the second save, then at its second, and so on. After each
failure, new processes resume, and must end with the weights of an uninterrupted run. The model has dropout, so that a
lost random state shows. As in test_frameworks.py, one subprocess imports the frameworks. To run only some sweeps:

    python -m tests.integrations.test_kill_points EMPTY_FOLDER [REGEX]
"""

import errno
import gc
import multiprocessing
import os
import re
import subprocess
import sys
import tempfile
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support.pages import ROOT
from tests.support.platforms import LOOPBACK, require_fork

DILOCO = "recipes.diloco(3)"
SWEEPS = [
    *(("trainer", "sqrt8", fault, rank) for fault in ("kill", "full") for rank in (0, 1)),
    *(("trainer_on_request", "sqrt8", fault, 1) for fault in ("kill", "full")),
    *(("trainer_without_rotation", "sqrt8", fault, 1) for fault in ("kill", "full")),
    *(("trainer", DILOCO, "kill", rank) for rank in (0, 1)),
    *(("trainer", "int8", "full", rank) for rank in (0, 1)),
    *(("trainer_on_each_node", DILOCO, "kill", rank) for rank in (0, 1)),
    *(("lightning", DILOCO, "kill", rank) for rank in (0, 1)),
    *(("lightning", "int8", "full", rank) for rank in (0, 1)),
    ("lightning", "sqrt8", "kill", 0),
    *((job, DILOCO, "kill", rank) for job in ("accelerate", "accelerate_in_one_folder") for rank in (0, 1)),
    *((job, "int8", "full", rank) for job in ("accelerate", "accelerate_in_one_folder") for rank in (0, 1)),
    ("accelerate_in_one_folder", "int8", "kill", 0),
]


class Fault:
    """Counts this process's file operations while `is_armed`, and fails at the one with the index `point`."""

    def __init__(self, kind=None, point=None):
        self.kind, self.point, self.count, self.is_armed = kind, point, 0, False

    def install(self):
        sys.addaudithook(self.audit)
        torch.save = partial(self.save, torch.save)

    def audit(self, event, arguments):
        is_write = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
        is_removal = event in ("os.remove", "os.rmdir")
        if is_write or event == "os.rename" or (is_removal and self.kind == "kill"):
            self.reach(f"{event} {Path(str(arguments[0])).name}")

    def save(self, save, value, file, *args, **kwargs):
        self.reach("torch.save", truncates=file)
        save(value, file, *args, **kwargs)

    def reach(self, operation, truncates=None):
        if not self.is_armed:
            return
        self.count += 1
        if self.count <= self.point:
            return
        self.is_armed = False
        if self.count == self.point + 1:
            Path(os.environ["FAULT_RECORD"]).write_text(operation)
        if isinstance(truncates, (str, Path)):
            Path(truncates).write_text("PK")
        if self.kind == "kill":
            os._exit(1)
        self.is_armed = True
        raise OSError(errno.ENOSPC, "No space left on device")

    def follow(self, step):
        """Arm at the end of step 8, where the second save begins, and end the process if training continues."""
        if self.kind is not None and step > 8:
            os._exit(0)
        self.is_armed = self.point is not None and step == 8


def add_dropout(net):
    net.layers.insert(1, torch.nn.Dropout(0.5))
    torch.manual_seed(dist.get_rank())


def run_trainer(pipeline, fault, resumes, *, on_request=False, **options):
    from tests.integrations.trainer_runs import call_on, make_trainer, train

    def end_step(step, control):
        control.should_save |= on_request and step in (4, 8)
        fault.follow(step)

    options = {"max_steps": 10, "save_total_limit": 1, "save_strategy": "no" if on_request else "steps"} | options
    trainer = make_trainer("out", pipeline, call_on("on_step_end", end_step), **options)
    add_dropout(trainer.model)
    return train(trainer, resumes or None)


def run_trainer_on_each_node(*arguments):
    from tests.integrations.cases import use_own_disk

    with use_own_disk(Path.cwd()):
        return run_trainer(*arguments, save_on_each_node=True)


def run_lightning(pipeline, fault, resumes):
    """It has no dropout, because Lightning saves no random state."""
    import lightning.pytorch as pl

    from tests.integrations.lightning_runs import fit_weights

    class Follow(pl.Callback):
        def on_train_batch_end(self, trainer, *args):
            fault.follow(trainer.global_step)

    saver = pl.callbacks.ModelCheckpoint("out", "{step}", save_last=True, enable_version_counter=False)
    sync = pc.integrations.lightning.SyncCallback(pipeline, gather=False)
    return fit_weights(sync, Follow(), saver, max_epochs=3, checkpoint="out/last.ckpt" if resumes else None)


def run_accelerate(pipeline, fault, resumes, *, name="step{}"):
    """With a folder for each step, it resumes from the one before the failed save."""
    from tests.integrations.accelerate_runs import Run

    run, progress = Run(pipeline), torch.nn.BatchNorm1d(1)
    run.net.layers[1] = torch.nn.Dropout(0.5)
    torch.manual_seed(dist.get_rank())
    run.accelerator.register_for_checkpointing(progress)
    if resumes:
        run.accelerator.load_state(name.format(4))
    for step in range(int(progress.num_batches_tracked), 10):
        weights = run.train(step, step + 1)
        progress.num_batches_tracked += 1
        fault.follow(step + 1)
        if step + 1 in (4, 8):
            run.accelerator.save_state(name.format(step + 1))
    return weights


JOBS = {
    "trainer": run_trainer,
    "trainer_on_request": partial(run_trainer, on_request=True),
    "trainer_without_rotation": partial(run_trainer, save_total_limit=None),
    "trainer_on_each_node": run_trainer_on_each_node,
    "lightning": run_lightning,
    "accelerate": run_accelerate,
    "accelerate_in_one_folder": partial(run_accelerate, name="latest"),
}


def run_rank(rank, folder, box, job, fault, resumes):
    os.chdir(folder)
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", FAULT_RECORD=str(folder / "fault.txt"))
    store = dist.FileStore(str(box / "store"), 2)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2, timeout=timedelta(seconds=60))
    save = torch.save
    fault.install()
    try:
        result = job(fault, resumes)
        dist.barrier()
    except Exception as error:
        result = f"{type(error).__name__}: {error}"
    fault.is_armed = False
    save(result, box / f"result{rank}")
    os._exit(0)


def launch(folder, job, faults=None, *, resumes=False):
    """Run `job` on two ranks in `folder`, and return each rank's weights, its error, or None if it has died."""
    context, box = multiprocessing.get_context("fork"), Path(tempfile.mkdtemp(dir=folder.parent))
    folder.mkdir(exist_ok=True)
    faults = faults or [Fault(), Fault()]
    ranks = [context.Process(target=run_rank, args=(x, folder, box, job, faults[x], resumes)) for x in (0, 1)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
    return [torch.load(path) if path.exists() else None for path in (box / "result0", box / "result1")]


def are_equal(results, expected):
    return all(torch.is_tensor(x) and torch.equal(x, y) for x, y in zip(results, expected, strict=True))


def sweep(folder, name, pipeline, kind, rank):
    """Return the operation at each point of the save, and what went wrong in the resume, if anything."""
    job, outcomes = partial(JOBS[name], pipeline), []
    expected = launch(folder / "whole", job)
    assert all(map(torch.is_tensor, expected)), expected
    while True:
        work, faults = folder / str(len(outcomes)), [Fault(kind), Fault(kind)]
        faults[rank].point = len(outcomes)
        launch(work, job, faults)
        if not (work / "fault.txt").exists():
            return outcomes
        results = launch(work, job, resumes=True)
        # An overwritten folder is also lost without ptcollect, which then resumes from a mix of two steps.
        is_refused = name.endswith("one_folder") and all(isinstance(x, str) for x in results)
        outcome = "resumed" if are_equal(results, expected) else "refused" if is_refused else f"wrong: {results!s:.300}"
        outcomes.append(((work / "fault.txt").read_text(), outcome))


def main(folder, pattern=""):
    from tests.integrations import accelerate_runs, lightning_runs, trainer_runs  # noqa: F401  # once, before the forks

    os.environ.update(GLOO_SOCKET_IFNAME=LOOPBACK, HF_HUB_OFFLINE="1")
    torch.set_num_threads(1)
    pc.integrations.lightning, pc.integrations.accelerate  # noqa: B018  # these import on first use
    gc.freeze()
    lines = []
    for each in SWEEPS:
        if re.search(pattern, title := "-".join(map(str, each))):
            (work := Path(folder, title).resolve()).mkdir(parents=True)
            outcomes = sweep(work, *each) or [("no operation", "wrong")]
            lines += [f"{title} at {operation}: {outcome}" for operation, outcome in outcomes]
    Path(folder, "outcomes.txt").write_text("\n".join(lines))


PATTERNS = {
    "second_rank": "^trainer(_on_request|_without_rotation)-.*kill-1|^trainer-recipes.*kill-1",
    **{name: f"^{name}" for name in ("trainer", "lightning", "accelerate")},
}


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("sweeps", PATTERNS)
def test_the_last_good_checkpoint_resumes_after_a_failure_at_each_point_of_a_save(tmp_path, sweeps):
    require_fork()
    pattern = PATTERNS[sweeps]
    subprocess.run([sys.executable, "-m", __name__, tmp_path, pattern], cwd=ROOT, check=True, capture_output=True)
    outcomes = (tmp_path / "outcomes.txt").read_text()
    assert "resumed" in outcomes
    assert "wrong" not in outcomes, outcomes


if __name__ == "__main__":
    main(*sys.argv[1:])
