"""The documented errors of `plan` against published GPU steps are current."""

from benchmarks import ROOT
from benchmarks.cluster.published_steps import format_errors


def test_the_page_has_the_current_errors():
    assert format_errors() in (ROOT / "benchmarks" / "results" / "planning.md").read_text(encoding="utf-8")
