"""Checks the values that the integrations log per step, and their baseline setting."""

import pytest
import torch

from benchmarks.harness.trainers import FRAMEWORKS, SAVE_AT, Job, distance, rank, train
from tests.integrations.cases import cases
from tests.integrations.check_common import train_plain

BF16_BYTES = 2 * 2 * (64 + 8)


@cases(setup=FRAMEWORKS)
def check_values_per_step_do_not_restart_at_a_resume(setup, folder):
    whole = train(setup, Job("bf16", folder / "whole"))
    resumed = train(setup, Job("bf16", folder / "resumed", folder / "whole"))
    for job, steps in ((whole, 8), (resumed, 8 - SAVE_AT)) if rank() == 0 else ():
        logs = [log for log in job.logs if "ptcollect/bytes" in log]
        assert {(log["ptcollect/bytes_per_step"], log["ptcollect/compression_ratio"]) for log in logs} == {
            (BF16_BYTES, 2)
        }
        mean_wait = sum(log["ptcollect/seconds_exposed_per_step"] for log in logs) / len(logs)
        assert mean_wait == pytest.approx(logs[-1]["ptcollect/seconds_exposed"] / steps)


@cases(setup=FRAMEWORKS)
def check_off_leaves_the_job_alone(setup, folder):
    plain, off = train_plain(setup), train(setup, Job("off", folder, options={"weights": "sqrt8"}))
    assert off.handle is None
    assert distance(plain.weights, off.weights) == 0
    assert list(map(set, off.logs)) == list(map(set, plain.logs))
    assert not list(folder.rglob("*ptcollect*"))


@cases(setup=FRAMEWORKS)
def check_off_resumes_a_compressed_run_and_saves_no_outdated_state(setup, folder):
    train(setup, Job("int8", folder / "whole"))
    off = train(setup, Job("off", folder / "off", folder / "whole"))
    assert 0 < distance(train_plain(setup).weights, off.weights) < 0.02
    if setup == "Lightning":
        assert "SyncCallback" not in torch.load(folder / "off" / "step=8.ckpt")["callbacks"]


@cases(ranks=1)
def check_every_spelling_of_off(folder):
    from ptcollect.integrations import lightning, transformers

    for value in (None, "off", "OFF", False):
        assert lightning.SyncCallback(value).pipeline is transformers.SyncCallback(value).pipeline is None
    with pytest.raises(ValueError, match=r"got 'ddp'; for a baseline, .*SyncCallback\(\"off\"\)"):
        transformers.SyncCallback("ddp")
