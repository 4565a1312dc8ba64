"""A DeepSpeed job under ``python -m ptcollect run`` trains as before, and is told which recipe it needs."""

import contextlib
import io

import torch

from tests.deepspeed_engine.test_deepspeed import build_model, start_engine, train
from tests.launcher.jobs import start_launcher
from tests.launcher.launches import launch_with, list_lines
from tests.support import ranks


def train_under_launcher(rank, n, stage):
    expected = train(start_engine(*build_model(), stage))
    start_launcher(launch_with("sqrt8", compares=True))
    with contextlib.redirect_stderr(io.StringIO()) as printed:
        assert torch.equal(train(start_engine(*build_model(), stage)), expected)
    return list_lines(printed.getvalue())


def test_one_line_names_the_recipe():
    try:
        lines = ranks.run(2, train_under_launcher, {"stage": 2}, new=True)
    finally:
        ranks.discard(2)  # the launcher has patched them
    assert lines == [["sqrt8 is not used: the job uses DeepSpeed; see docs/jobs.md#deepspeed"], []]
