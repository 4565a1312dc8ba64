"""Test the selection of test cases: the ``--quick`` subset, the ``--ci`` subset, and pairwise combinations."""

import itertools
import math
import re

import pytest

from tests import conftest
from tests.foundation.state.fixtures import write_runs
from tests.support import quick, records, slow_cases
from tests.support.combinations import cover_pairs
from tests.support.pages import DOCS, ROOT


def test_every_entry_of_the_selections_exists():
    for entry in itertools.chain(quick.CASES, quick.OLDEST, slow_cases.NEVER_THINNED, *slow_cases.SECTIONS.values()):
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


def test_ci_runs_all_cases_of_stored_formats_pages_and_bounds_on_calls():
    for entries in slow_cases.SECTIONS.values():
        assert [name for name in entries if name.startswith(slow_cases.NEVER_THINNED)] == []
        assert [name for name in slow_cases.NEVER_THINNED if name.partition("::")[0] in entries] == []


SLOW = "support/test_selections.py::test_slow"


@pytest.fixture
def collected(request):
    """Return pytest's items for a function with three cases, and for a function with one."""
    names = ["test_slow[a]", "test_slow[b]", "test_slow[c]", "test_new"]
    return [pytest.Function.from_parent(request.node.parent, name=name, callobj=lambda: None) for name in names]


@pytest.mark.parametrize(
    ("entry", "expected", "stale"),
    [(["b"], "ac", ""), (["c", "z", "a"], "b", "z"), ("all", "", "")],
    ids=["current", "case removed", "whole function"],
)
def test_ci_leaves_out_only_the_listed_cases_and_reports_stale_ids(collected, entry, expected, stale):
    selected = slow_cases.thin_cases(collected, {SLOW: entry})
    assert [item.name for item in selected] == [*(f"test_slow[{case}]" for case in expected), "test_new"]
    assert slow_cases.list_stale_ids(selected) == [f"tests/{SLOW}[{case}]" for case in stale]
    assert not any(slow_cases.REJECTION in item.stash for item in selected)


def test_ci_leaves_out_a_whole_file(collected):
    assert slow_cases.thin_cases(collected, {"support/test_selections.py": "all"}) == []


def test_ci_fails_an_entry_that_lists_every_case(collected):
    first, _ = slow_cases.thin_cases(collected, {SLOW: ["a", "b", "c"]})
    with pytest.raises(pytest.fail.Exception, match="lists every case"):
        conftest.pytest_runtest_setup(first)


def record_outcomes(path, outcomes):
    """Record tests, given the outcomes of the setup, the call and the teardown of each item."""
    reports = [
        pytest.TestReport(item.nodeid, item.location, {}, outcome, None, phase, duration=0.5)
        for item, phases in outcomes.items()
        for phase, outcome in zip(("setup", "call", "teardown"), phases.split(), strict=False)
    ]
    records.append_reports(path, reports)


def test_a_case_is_not_repeated_only_if_all_its_phases_have_passed(collected, tmp_path):
    path = tmp_path / "quick.tsv"
    assert records.find_repeated(collected, path) == set()
    outcomes = ["passed passed passed", "passed skipped passed", "passed passed failed", "passed"]
    record_outcomes(path, dict(zip(collected, outcomes, strict=True)))
    assert records.find_repeated(collected, path) == {collected[0]}
    assert path.read_text(encoding="utf-8").startswith(f"1.50\tpassed\ttests/{SLOW}[a]\n")


def test_the_cases_that_depend_most_on_torchs_release_are_repeated(collected, tmp_path, monkeypatch):
    monkeypatch.setattr(quick, "OLDEST", {SLOW: quick.ALL})
    record_outcomes(tmp_path / "quick.tsv", dict.fromkeys(collected, "passed passed passed"))
    assert records.find_repeated(collected, tmp_path / "quick.tsv") == {collected[-1]}


@pytest.mark.parametrize("entry", [["z"], ["a", "b", "c"]], ids=["stale id", "rejected"])
def test_a_case_that_reports_a_fault_of_its_entry_is_repeated(collected, tmp_path, entry):
    record_outcomes(tmp_path / "quick.tsv", dict.fromkeys(collected, "passed passed passed"))
    first, *others = slow_cases.thin_cases(collected, {SLOW: entry})
    assert records.find_repeated([first, *others], tmp_path / "quick.tsv") == set(others)


SIZED_TESTS = """
import pytest
from tests.support.ranks import on_ranks

@pytest.mark.parametrize(("name", "n"), [("a", 1), ("b", 3)])
def test_rejected(name, n): ...

@on_ranks(1, 2)
def test_rejected_on_ranks(rank, n): ...

@pytest.mark.parametrize("world", [1, 2, 3])
def test_keeps_several_ranks(world): ...

@pytest.mark.parametrize(("n", "name"), [(1, "a"), (1, "b")])
def test_has_only_one_rank(n, name): ...

@pytest.mark.parametrize("leaves", [1, 2])
def test_has_no_world_size(leaves): ...
"""


def test_ci_fails_an_entry_that_keeps_only_world_size_1(request, tmp_path):
    path = tmp_path / "sized_tests.py"
    path.write_text(SIZED_TESTS, encoding="utf-8")
    items = pytest.Module.from_parent(request.session, path=path, nodeid=path.name).collect()
    entries = {name: [cases[-1].callspec.id] for name, cases in quick.group_by_function(items).items()}
    rejected = [item for item in slow_cases.thin_cases(items, entries) if slow_cases.REJECTION in item.stash]
    assert [item.name for item in rejected] == ["test_rejected[a-1]", "test_rejected_on_ranks[1]"]
    with pytest.raises(pytest.fail.Exception, match=r"only world size 1.*test_rejected\[b-3\]"):
        conftest.pytest_runtest_setup(rejected[0])


def test_the_workflow_runs_every_part_of_the_full_check():
    if not (ROOT / ".github").exists():
        pytest.skip("a source distribution has no workflow")
    lists = re.findall(r"PARTS=\((.*?)\)", (ROOT / ".ci/run").read_text(encoding="utf-8"))
    parts = " ".join(lists).split()
    assert f"part: [{', '.join(parts)}]" in (ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8")


@pytest.mark.parametrize("sizes", [(2, 2, 2), (3, 2, 2, 2), (2, 7, 6, 2)], ids=str)
def test_pairwise_cover_has_all_pairs_in_at_most_half_the_combinations(sizes):
    rows = cover_pairs(sizes)
    assert len(rows) <= math.prod(sizes) / 2
    for a, b in itertools.combinations(range(len(sizes)), 2):
        assert {(row[a], row[b]) for row in rows} == set(itertools.product(range(sizes[a]), range(sizes[b])))
