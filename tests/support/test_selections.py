"""Test the selection of test cases by their recorded seconds, the renewal of those, and pairwise combinations."""

import itertools
import json
import math
import re
import shutil
import subprocess
import sys

import pytest

from tests.foundation.state.fixtures import write_runs
from tests.support import changed, records, required, seconds, selection
from tests.support.combinations import cover_pairs
from tests.support.pages import DOCS, ROOT
from tests.support.platforms import needs_posix
from tests.support.selection import Selection, select_tests
from tests.support.stopwatch import read_cpu_seconds


def test_every_required_test_exists():
    for entry in required.IN_CI | required.ON_STANDINS | required.ON_OLDEST_TORCH:
        file, _, function = entry.partition("::")
        assert (ROOT / "tests" / file).exists(), entry
        assert not function or function.partition("[")[0] in seconds.list_functions(file), entry


def test_quick_tests_cover_every_documented_invariant():
    section = (DOCS / "design.md").read_text(encoding="utf-8").partition("## Laws")[2]
    assert list(required.LAWS) == [int(number) for number in re.findall(r"^(\d+)\. \*\*", section, re.MULTILINE)]


def test_quick_tests_load_saved_runs_of_every_checkpoint_format():
    runs = write_runs.list_saved_runs("attach", "rounds", "pickle")
    name = "foundation/state/test_run_formats.py::test_saved_runs_of_every_format_resume_with_the_recorded_weights"
    sample = selection.spread_cases(runs)[: selection.count_required(name, selection.QUICK)]
    assert {run.partition("/")[0] for run in sample} == {run.partition("/")[0] for run in runs}


SAMPLE_TESTS = """
import pytest
from tests.support.ranks import on_ranks

@pytest.mark.parametrize("case", range(16))
def test_many(case): ...

@pytest.fixture(scope="module")
def trained(): ...

def test_one(trained): ...

@on_ranks(2, 1, 1, 1)
def test_sized(rank, n): ...

@pytest.mark.parametrize("case", [pytest.param(x, marks=pytest.mark.counts_as(x[0])) for x in ("a1", "a2", "b1")])
def test_checks(case): ...
"""
FILE = "folder/inner/test_sample.py"
PLAIN = Selection(limit=2.0, allowance=1.0, required={})


@pytest.fixture
def collected(request, tmp_path):
    path = tmp_path / f"sample_{tmp_path.name}.py"  # Python would reuse a module of the same name
    path.write_text(SAMPLE_TESTS, encoding="utf-8")
    return pytest.Module.from_parent(request.session, path=path, nodeid=f"tests/{FILE}").collect()


def list_selected(items, chosen=PLAIN, changed_tests=(), **entries):
    """Return the names of the selected cases, if all functions but those in `entries` are too slow."""
    table = dict.fromkeys(selection.group_by_function(items), 1000.0)
    table |= {f"{FILE}::{name}": value for name, value in entries.items()}
    table = {name: value for name, value in table.items() if value is not None}
    return [item.name for item in select_tests(items, chosen, table, changed_tests)]


@pytest.mark.parametrize(
    ("recorded", "expected"), [(0.25, range(16)), (1.3, [4, 8, 12]), (2.0, [4, 8]), (2.1, []), (None, range(16))]
)
def test_a_function_runs_evenly_spaced_cases_within_its_allowance_and_all_without_an_entry(
    collected, recorded, expected
):
    assert list_selected(collected, test_many=recorded) == [f"test_many[{case}]" for case in expected]


def test_a_function_within_the_limit_keeps_a_case_that_sends_something(collected):
    assert list_selected(collected, test_sized=2.0, test_one=2.0) == ["test_one", "test_sized[2]"]


def test_a_cheap_user_of_a_fixture_for_the_whole_file_can_be_left_out(collected):
    entries = {"test_one": 0.01, "test_sized": 2.0}
    assert list_selected(collected, PLAIN._replace(runs_shared_work=False), **entries) == ["test_sized[2]"]


def test_a_function_with_the_required_marker_keeps_one_case(collected):
    assert list_selected(collected, PLAIN._replace(required_marker="on_ranks")) == ["test_sized[2]"]


def test_marked_cases_are_selected_like_a_function(collected):
    assert list_selected(collected, **{"test_checks[a]": 2.0}) == ["test_checks[a2]"]


@pytest.mark.parametrize(("entry", "count"), [("folder", 5), (FILE, 5), (f"{FILE}::test_one", 1), ("fold", 0)])
def test_required_tests_run_whatever_they_cost(collected, entry, count):
    assert len(list_selected(collected, PLAIN._replace(required={entry: 1}))) == count


@pytest.mark.parametrize("changed_test", ["folder", FILE])
def test_slow_cases_of_a_changed_folder_run_within_the_extra_seconds(collected, changed_test):
    slow = selection.EXTRA_SECONDS / 4
    entries = {"test_many": slow, "test_one": 1.5 * slow}
    assert list_selected(collected, PLAIN, {changed_test}, **entries) == ["test_many[4]", "test_many[8]", "test_one"]
    assert list_selected(collected, PLAIN, {"other"}, **entries) == []


def test_a_file_is_imported_only_if_it_has_a_cheap_or_a_new_test():
    file = "support/test_runners.py"
    first, *others = (f"{file}::{name}" for name in seconds.list_functions(file))
    table = dict.fromkeys(others, 3.0)
    assert not selection.needs_file(file, PLAIN, table | {first: 3.0})
    assert selection.needs_file(file, PLAIN, table | {first: 1.0})
    assert selection.needs_file(file, PLAIN, table)


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_the_changed_folders_are_those_of_the_last_commits_alone(tmp_path, monkeypatch):
    def git(*arguments):
        settings = "-c", "user.name=tests", "-c", "user.email=tests@localhost", "-c", "commit.gpgSign=false"
        subprocess.run(["git", *settings, *arguments], cwd=tmp_path, check=True, capture_output=True)

    def commit(name):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name, encoding="utf-8")
        git("add", name)
        git("commit", "-m", name)

    monkeypatch.setattr(changed, "RECENT_COMMITS", 2)
    assert changed.list_recent_tests(tmp_path) == set()
    git("init", "--initial-branch=main")
    commit("ptcollect/reducers/ring.py")
    assert changed.list_recent_tests(tmp_path) == set()
    git("switch", "--create", "feature")
    commit("ptcollect/errors.py")
    git("switch", "main")
    for name in ("ptcollect/kernels/pool.py", "ptcollect/codecs/bits.py", "tests/laws/test_laws.py"):
        commit(name)
    (tmp_path / "ptcollect/reducers/ring.py").write_text("uncommitted", encoding="utf-8")
    assert changed.list_recent_tests(tmp_path) == {"codecs", "laws", "laws/test_laws.py"}
    git("merge", "--no-edit", "feature")
    assert changed.list_recent_tests(tmp_path) == {"package", "laws", "laws/test_laws.py"}


# Renewing the table.


def test_a_renewal_keeps_what_it_has_not_measured_and_drops_what_no_longer_exists(tmp_path):
    file, path = "support/test_runners.py", tmp_path / "seconds.json"
    first, second, third = seconds.list_functions(file)[:3]
    table = {"cpu": {file: {first: 1, second: 2, "test_gone": 3}, "test_gone.py": {first: 4}}, "stand-ins": {"a": {}}}
    path.write_text(json.dumps(table), encoding="utf-8")
    seconds.renew_seconds("cpu", {f"{file}::{first}": 0.504, f"{file}::{third}[a]": 0.0}, path)
    expected = table | {"cpu": {file: {first: 0.5, second: 2, f"{third}[a]": 0.01}}}
    assert json.loads(path.read_text(encoding="utf-8")) == expected


def test_only_many_functions_show_that_the_machine_is_slower():
    recorded = {str(index): 1.0 + index for index in range(60)}
    measured = {name: 4 * value for name, value in recorded.items()} | {"0": 0.3}
    assert seconds.find_scale(recorded, measured) == 0.25
    assert seconds.find_scale(recorded, {"0": 0.3}) == 1


@needs_posix
def test_the_stopwatch_counts_the_work_of_a_child_process():
    start = read_cpu_seconds()
    program = "import time\nwhile time.process_time() < 0.1: pass"
    subprocess.run([sys.executable, "-S", "-c", program], check=True)
    assert read_cpu_seconds() - start >= 0.07  # the kernel counts in ticks


# The record of a run of CI.


def record_outcomes(path, outcomes):
    """Record tests, given the outcomes of the setup, the call and the teardown of each item."""
    reports = [
        pytest.TestReport(item.nodeid, ("", 0, ""), {}, outcome, None, phase, duration=0.5)
        for item, phases in outcomes.items()
        for phase, outcome in zip(("setup", "call", "teardown"), phases.split(), strict=False)
    ]
    records.append_reports(path, reports)


def test_a_case_is_not_repeated_only_if_all_its_phases_have_passed(collected, tmp_path):
    path = tmp_path / "quick.tsv"
    assert records.find_repeated(collected, path) == set()
    outcomes = ["passed passed passed", "passed skipped passed", "passed passed failed", "passed"]
    record_outcomes(path, dict(zip(collected[:4], outcomes, strict=True)))
    assert records.find_repeated(collected, path) == {collected[0]}
    assert path.read_text(encoding="utf-8").startswith(f"1.50\tpassed\ttests/{FILE}::test_many[0]\n")


def test_the_cases_that_depend_most_on_torchs_release_are_repeated(collected, tmp_path, monkeypatch):
    monkeypatch.setattr(selection, "OLDEST", selection.OLDEST._replace(required={f"{FILE}::test_many": required.ALL}))
    record_outcomes(tmp_path / "quick.tsv", dict.fromkeys(collected, "passed passed passed"))
    assert records.find_repeated(collected, tmp_path / "quick.tsv") == set(collected[16:])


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
