"""Tests that the documented prediction errors of `plan`, relative to published GPU step times, are up to date."""

from benchmarks import ROOT
from benchmarks.cluster.published_steps import format_errors


def test_documented_prediction_errors_are_up_to_date():
    assert format_errors() in (ROOT / "benchmarks" / "results" / "planning.md").read_text(encoding="utf-8")
