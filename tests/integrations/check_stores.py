"""Checks saves on mounts that only create files, and on object stores."""

import builtins
import errno
import os
import threading
from contextlib import contextmanager
from pathlib import Path

import fsspec
import lightning.pytorch as pl
import pytest
import torch
from fsspec import AbstractFileSystem
from fsspec.implementations.local import LocalFileSystem
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO

from ptcollect.integrations import lightning
from tests.integrations.cases import cases
from tests.integrations.check_save_records import FRAMEWORKS, resume, save
from tests.integrations.lightning_runs import fit, fit_weights


@contextmanager
def restrict(folder, *, overwrites):
    """Forbid renaming and deleting in `folder`, as Mountpoint for S3 does by default."""

    def guard(function, is_change=lambda *_, **__: True):
        def call(path, *args, **kwargs):
            if str(folder) in str(path) and os.path.lexists(path) and is_change(*args, **kwargs):
                raise OSError(errno.EPERM, "Operation not permitted", str(path))
            return function(path, *args, **kwargs)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("unlink", "remove", "rename", "replace", "rmdir"):
            patch.setattr(os, name, guard(getattr(os, name)))
        if not overwrites:
            patch.setattr(builtins, "open", guard(open, lambda mode="r", *_, **__: mode[0] != "r"))
        yield


@cases(framework=FRAMEWORKS, pipeline=("sqrt8", "diloco"), overwrites=(False, True))
def check_a_mount_that_neither_renames_nor_deletes_holds_the_state(folder, framework, pipeline, overwrites):
    expected = resume(framework, pipeline, save(framework, pipeline, folder / "disk"))
    with restrict(folder / "mount", overwrites=overwrites):
        if overwrites:
            save(framework, pipeline, folder / "mount", steps=7)
        assert torch.equal(resume(framework, pipeline, save(framework, pipeline, folder / "mount")), expected)


class Bucket(LocalFileSystem):
    """As s3fs, it has one instance for all threads, and takes the paths of `mv` and `rm` for patterns."""

    protocol, async_impl, mirror_sync_methods = "bucket", True, False
    mv, rm = AbstractFileSystem.mv, AbstractFileSystem.rm
    may_upload, is_uploading = threading.Event(), threading.Event()

    @classmethod
    def _strip_protocol(cls, path):
        return str(Path(str(path).removeprefix("bucket://")).absolute())

    def _open(self, path, mode="rb", **options):
        if path.endswith(".ckpt") and "w" in mode:
            self.is_uploading.set()
            self.may_upload.wait(60)
        return super()._open(path, mode, **options)


def check_lightning_saves_to_a_store_during_a_background_upload(folder):
    class Saver(pl.Callback):
        def on_train_epoch_end(self, trainer, module):
            trainer.save_checkpoint(f"bucket://{folder}/step{trainer.global_step}.ckpt")
            if trainer.is_global_zero:
                Bucket.is_uploading.wait(60)

        def on_train_end(self, trainer, module):
            Bucket.may_upload.set()

    fsspec.register_implementation("bucket", Bucket, clobber=True)
    Bucket.may_upload.clear()
    fit(lightning.SyncCallback("int8", gather=False), Saver(), plugins=[AsyncCheckpointIO()])
    resumed = fit_weights(lightning.SyncCallback("int8"), checkpoint=f"bucket://{folder}/step8.ckpt", max_epochs=3)
    assert torch.equal(resumed, fit_weights(lightning.SyncCallback("int8"), max_epochs=3))


def check_lightning_overwrites_and_rotates_under_a_path_like_a_pattern(folder):
    fsspec.register_implementation("bucket", Bucket, clobber=True)
    Bucket.may_upload.set()
    root = folder / "run[a]"
    for _ in range(2):
        saver = ModelCheckpoint(f"bucket://{root}", "last", enable_version_counter=False)
        trainer = fit(lightning.SyncCallback("int8", gather=False), saver)
        trainer.save_checkpoint(f"bucket://{root}/last.ckpt")
    names = sorted(path.name for path in (root / "last.ckpt.ptcollect").rglob("*"))
    assert names == ["group0-rank0-of-2.pt", "group0-rank1-of-2.pt", "step-8"]
    resumed = fit_weights(lightning.SyncCallback("int8"), checkpoint=f"bucket://{root}/last.ckpt", max_epochs=3)
    assert torch.equal(resumed, fit_weights(lightning.SyncCallback("int8"), max_epochs=3))
