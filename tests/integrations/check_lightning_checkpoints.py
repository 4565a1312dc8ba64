"""Checks Lightning checkpoints of DiLoCo training.

With `gather`, ptcollect's state is stored in the checkpoint file. Otherwise, it is stored in a folder next to the file.
"""

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import TorchCheckpointIO

from benchmarks.harness.trainers import rank
from ptcollect.integrations.lightning import SyncCallback
from tests.integrations.cases import PIPELINES, Net, average, cases, flatten, is_replicated, score
from tests.integrations.lightning_runs import WeightRecorder, fit, fit_weights
from tests.support.ranks import in_turn

DILOCO = PIPELINES["diloco"]


def read_weights(path):
    net = Net()
    net.load_state_dict({name[4:]: x for name, x in torch.load(path, weights_only=True)["state_dict"].items()})
    return flatten(net)


def list_files(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())


def name_files(checkpoint, step):
    return [checkpoint, *(f"{checkpoint}.ptcollect/step-{step}/group0-rank{index}-of-2.pt" for index in (0, 1))]


@cases(gather=(True, False), saved_at=in_turn(["validation_end", "epoch_end"]))
def check_top_k_checkpoints_have_the_reported_score(folder, gather, saved_at):
    """Check that each top-k checkpoint holds the averaged weights whose validation loss was reported.

    The highest loss counts as best, so that the best checkpoints are early ones between two outer steps.
    """
    at_epoch_end, recorder = saved_at == "epoch_end", WeightRecorder()
    best = ModelCheckpoint(folder, "{step}", "held_out", save_top_k=2, mode="max", save_on_train_epoch_end=at_epoch_end)
    options = {"validates": True, "max_epochs": 3, "val_check_interval": 1.0 if at_epoch_end else 2}
    final = fit_weights(SyncCallback(DILOCO, gather=gather), recorder, best, **options)
    assert torch.equal(final, fit_weights(SyncCallback(DILOCO), max_epochs=3)), "validation does not change training"
    assert len(best.best_k_models) == 2
    for step in (4, 8) if at_epoch_end else (2, 4):
        path = folder / f"step={step}.ckpt"
        reported = best.best_k_models[str(path)].item()
        assert not is_replicated(recorder.weights[step])
        assert reported == pytest.approx(score(average(recorder.weights[step])), rel=1e-6)
        assert reported == pytest.approx(score(read_weights(path)), rel=1e-6)
    if at_epoch_end:  # Lightning itself does not resume exactly within an epoch
        resumed = fit_weights(SyncCallback(DILOCO, gather=gather), checkpoint=folder / "step=4.ckpt", **options)
        assert torch.equal(resumed, final), "the state holds each rank's own weights"


def check_validation_without_averaging_sends_nothing(folder):
    callbacks = SyncCallback(DILOCO), SyncCallback(DILOCO, average_for_evaluation=False)
    assert torch.equal(fit_weights(callbacks[0]), fit_weights(callbacks[1], validates=True))
    assert callbacks[0].handle.metrics()["bytes"] == callbacks[1].handle.metrics()["bytes"]


def check_folders_rotate_with_their_checkpoints(folder):
    newest = ModelCheckpoint(folder, "{step}", "step", save_top_k=2, mode="max")
    fit(SyncCallback(DILOCO, gather=False), newest, max_epochs=4)
    assert list_files(folder) == [*name_files("step=12.ckpt", 12), *name_files("step=16.ckpt", 16)]
    assert len(list(folder.iterdir())) == 4, "no empty folder remains"


@cases(pipeline=PIPELINES)
def check_overwriting_the_last_checkpoint_replaces_its_folder(folder, pipeline):
    def save_last():
        return SyncCallback(PIPELINES[pipeline], gather=False), ModelCheckpoint(folder, "{step}", save_last=True)

    expected = fit_weights(SyncCallback(PIPELINES[pipeline]), max_epochs=4)
    fit(*save_last(), max_epochs=3)  # step 12 is a round, so that the end of training changes nothing
    assert list_files(folder) == [*name_files("last.ckpt", 12), *name_files("step=12.ckpt", 12)]
    assert torch.equal(fit_weights(*save_last(), checkpoint=folder / "last.ckpt", max_epochs=4), expected)
    assert list_files(folder) == [*name_files("last.ckpt", 16), *name_files("step=16.ckpt", 16)]


def check_an_interrupted_overwrite_keeps_the_last_checkpoint(folder):
    class FailingDisk(TorchCheckpointIO):
        def save_checkpoint(self, checkpoint, *args, **kwargs):
            if checkpoint["global_step"] == 8:
                raise InterruptedError("the save was interrupted")
            super().save_checkpoint(checkpoint, *args, **kwargs)

    class FailingPeer(ModelCheckpoint):
        """A checkpoint callback that makes the nonzero ranks fail as if rank 0 had died while writing the file.

        Only rank 0 writes the file; the other ranks fail at the barrier that follows.
        """

        def on_train_epoch_end(self, trainer, module):
            if trainer.global_step == 8 and rank() > 0:
                barriers = iter([trainer.strategy.barrier, lambda: FailingDisk().save_checkpoint({"global_step": 8})])
                trainer.strategy.barrier = lambda *_: next(barriers)()
            super().on_train_epoch_end(trainer, module)

    last = FailingPeer(folder, "last", enable_version_counter=False)
    with pytest.raises(InterruptedError, match="the save was interrupted"):
        fit(SyncCallback(DILOCO, gather=False), last, plugins=[FailingDisk()])
    dist.barrier()
    resumed = fit_weights(SyncCallback(DILOCO, gather=False), checkpoint=folder / "last.ckpt")
    assert torch.equal(resumed, fit_weights(SyncCallback(DILOCO)))
