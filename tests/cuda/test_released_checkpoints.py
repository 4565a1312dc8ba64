"""Tests that the residuals which release 0.9 saved on GPU nodes are sent whole, although the buckets have changed."""

import re
import zipfile
from pathlib import Path
from unittest import mock

import torch

from ptcollect.integrations.parts import load_parts
from ptcollect.transforms import bucketize as bucket_plan
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.foundation.state.fixtures import write_spans
from tests.foundation.state.fixtures.write_spans import NAMES, NODES, RANKS, STEPS, average_residuals, make_gradients


def list_ranges(handle):
    """Return the ranges of residuals that this rank would save."""
    return set(re.findall(r"[\w.]+ \[elements \d+:\d+", str(handle.state_dict(gather=False))))


def check_resume(folder, name, wrapper, form):
    saved = torch.load(folder / name / "saved.pt", "cpu", weights_only=True)
    model, optimizer, handle = write_spans.start(name, wrapper)
    if form == "whole":
        handle.load_state_dict(saved["whole"])
    else:
        assert load_parts(handle, folder / name / form)
    old_ranges = list_ranges(handle)
    sent = write_spans.take_step(model, optimizer, STEPS)
    assert list_ranges(handle) != old_ranges
    mean = sum(make_gradients(rank, STEPS) for rank in range(RANKS)) / RANKS
    torch.testing.assert_close(sent + average_residuals(handle) - mean, saved["mean"], rtol=0, atol=1e-6)
    assert saved["mean"].abs().median() > 1e-4
    handle.remove()


@mock.patch.object(bucket_plan, "_LAUNCH_BYTES", 1024)  # so that a small model has several buckets
def check_forms(rank, n, folder):
    for name in NAMES:
        for wrapper, form in (("ddp", "whole"), ("ddp", "folder"), ("ddp", "parts"), ("plain", "parts")):
            check_resume(folder, name, wrapper, form)


def test_residuals_that_a_short_name_saved_in_one_bucket_are_sent_whole_in_several(tmp_path):
    with zipfile.ZipFile(Path(write_spans.__file__).with_name("spans5.zip")) as archive:
        archive.extractall(tmp_path)
    run_on_gpus(RANKS, check_forms, nodes=NODES, environment=EAGER, folder=tmp_path)
