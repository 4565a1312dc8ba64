"""Test the selection of test cases: the ``--quick`` subset, and pairwise combinations of options."""

import itertools
import math
import re

import pytest

from tests.foundation.state.fixtures import write_runs
from tests.support import quick
from tests.support.combinations import cover_pairs
from tests.support.pages import DOCS, ROOT


def test_every_entry_of_the_quick_tests_exists():
    for entry in quick.CASES | quick.OLDEST:
        name, _, function = entry.partition("::")
        path = ROOT / "tests" / name
        assert path.exists(), entry
        assert not function or f"\ndef {function}(" in path.read_text(encoding="utf-8"), entry


def test_quick_tests_cover_every_documented_invariant():
    section = (DOCS / "design.md").read_text(encoding="utf-8").partition("## Laws")[2]
    assert list(quick.LAWS) == [int(number) for number in re.findall(r"^(\d+)\. \*\*", section, re.MULTILINE)]


def test_quick_tests_load_saved_runs_of_every_checkpoint_format():
    runs = write_runs.list_saved_runs("attach", "rounds", "pickle")
    sample = quick.sample_evenly(
        runs,
        quick.count_cases(
            "foundation/state/test_run_formats.py::test_saved_runs_of_every_format_resume_with_the_recorded_weights"
        ),
    )
    assert {run.partition("/")[0] for run in sample} == {run.partition("/")[0] for run in runs}


@pytest.mark.parametrize("sizes", [(2, 2, 2), (3, 2, 2, 2), (2, 7, 6, 2)], ids=str)
def test_pairwise_cover_has_all_pairs_in_at_most_half_the_combinations(sizes):
    rows = cover_pairs(sizes)
    assert len(rows) <= math.prod(sizes) / 2
    for a, b in itertools.combinations(range(len(sizes)), 2):
        assert {(row[a], row[b]) for row in rows} == set(itertools.product(range(sizes[a]), range(sizes[b])))
