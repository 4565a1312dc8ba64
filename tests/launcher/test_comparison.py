"""The schedule and the report of the launcher's comparison, on a clock that the test sets."""

from types import SimpleNamespace

import pytest
import torch

from ptcollect.engine.call.metrics import Meter
from ptcollect.launcher import comparison
from ptcollect.launcher.verdict import TimedStep, describe_comparison
from tests.launcher.launches import list_lines


@pytest.fixture
def job(monkeypatch):
    """A comparison, and a function that runs one pass: 2 s and 8 MB with the baseline, 0.5 s and 2 MB without."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(comparison, "perf_counter", lambda: clock.now)
    monkeypatch.setattr(comparison, "Finalize", lambda *_, **__: None)
    compared = comparison.StepComparison("sqrt8", torch.device("cpu"), reports=True)

    def run_pass(meter, pause=0.0):
        is_baseline = compared.begin_pass(meter)
        if is_baseline:
            compared.count_baseline("DDP", 8e6)
        else:
            meter.traffic.bytes += 2_000_000
        clock.now += pause + (2.0 if is_baseline else 0.5)
        return is_baseline

    return run_pass


@pytest.mark.parametrize("interval", [4, 5, 6, 100])
def test_warm_up_and_evaluations_do_not_change_the_report(job, capsys, interval):
    meter = Meter()
    for step in range(20):
        is_paused = step < 3 or step % interval == 0
        job(meter, pause=60.0 * is_paused)
    assert list_lines(capsys.readouterr().err) == [
        "DDP: 2 s per step (2 s to 2 s), 8 MB per rank",
        "sqrt8: 500 ms per step (500 ms to 500 ms), 2 MB per rank",
        "ratio 0.25: sqrt8 is faster, so keep it if the loss stays as good.",
    ]


def test_a_module_that_joins_late_restarts_the_comparison_and_both_switch_together(job, capsys):
    first, second = Meter(), Meter()
    for _ in range(7):
        job(first)
    turns = [(job(second), job(first)) for _ in range(20)]
    assert all(one == other for one, other in turns)
    assert list_lines(capsys.readouterr().err)[0] == "DDP: 4 s per step (4 s to 4 s), 16 MB per rank"


@pytest.mark.parametrize("critic_passes", [3, 11])
def test_a_step_of_a_gan_holds_all_passes_through_both_modules(job, capsys, critic_passes):
    critic, generator = Meter(), Meter()
    for _ in range(20):
        for meter in [critic] * critic_passes + [generator]:
            job(meter, pause=10.0 * (meter is generator))
    own, ours, _ = list_lines(capsys.readouterr().err)
    passes = critic_passes + 1
    assert own.startswith(f"DDP: {10 + 2 * passes} s per step")
    assert ours.startswith(f"sqrt8: {10 + passes // 2} s per step")
    assert own.endswith(f" {8 * passes} MB per rank")


def test_a_job_of_many_short_trials_ends_up_with_the_pipeline(job, capsys):
    turns = []
    for _ in range(40):
        meter = Meter()
        turns += [job(meter) for _ in range(5)]
    assert not any(turns[-50:])
    (line,) = list_lines(capsys.readouterr().err)
    assert line.endswith("because the DDP modules that the job trains keep changing")


@pytest.mark.parametrize(
    ("seconds", "advice"),
    [
        ([0.7, 0.8, 0.75, 0.9, 5.0, 0.7], "is faster"),
        ([0.5, 0.6, 0.7, 1.05, 1.1, 1.2], "within the noise"),  # the medians are apart, and the spreads are not
        ([0.97] * 6, "within the noise"),
        ([1.2] * 6, "within the noise"),
        ([1.5, 1.4, 1.6, 1.5, 1.5, 1.7], "is slower"),
    ],
)
def test_only_a_difference_beyond_the_spreads_counts(seconds, advice):
    baseline = [TimedStep(each, 100) for each in (1.0, 1.1, 1.2, 1.3, 1.0, 1.2)]
    assert advice in describe_comparison("DDP", baseline, "sqrt8", [TimedStep(each, 25) for each in seconds])[-1]
