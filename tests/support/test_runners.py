"""Test how `make test-all` and `.ci/run` run their steps, with a mock of the commands in the steps."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.pages import ROOT
from tests.support.platforms import needs_posix

pytestmark = needs_posix

# It logs its arguments, records a test as pytest would, and fails or kills its caller, depending on the last argument.
MAKE = """#!/bin/sh
echo "$*" >> calls
for last; do :; done
[ -z "$PYTEST_OPTIONS" ] || printf '%s\tpassed\ttest_%s\n' $# $# >> "${PYTEST_OPTIONS##*--record=}"
[ "$last" != "$INTERRUPTED" ] || kill -KILL $PPID
[ "$last" != "$FAILING" ]
"""


@pytest.fixture(autouse=True)
def _mock_make(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("make").write_text(MAKE, encoding="utf-8")
    Path("make").chmod(0o755)
    Path("tests/support").mkdir(parents=True)
    shutil.copy(ROOT / "tests/support/steps.sh", "tests/support")


@pytest.fixture
def _checkout():
    if not shutil.which("git"):
        pytest.skip("needs git")
    Path("dangling link").symlink_to("nothing")
    Path(".gitignore").write_text("/build\n/calls\n", encoding="utf-8")
    for command in ("init", "add .gitignore", "-c user.name=tests -c user.email=tests@localhost commit -m first"):
        assert run("git", *command.split())[0].returncode == 0


def run(*command, failing="", interrupted=""):
    """Return the result of `command`, and the arguments of each call of the mock."""
    Path("calls").write_text("", encoding="utf-8")
    # It has no variable of an enclosing make.
    environment = {"PATH": f"{Path.cwd()}:{os.environ['PATH']}", "FAILING": failing, "INTERRUPTED": interrupted}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return result, Path("calls").read_text(encoding="utf-8").splitlines()


TEST_ALL = (shutil.which("make"), "-f", ROOT / "Makefile", "-I", ROOT, "SUBMAKE=./make", "test-all")
needs_make = pytest.mark.skipif(not shutil.which("make"), reason="needs make")


@needs_make
@pytest.mark.parametrize("failing", ["lint", "test-eager"])
def test_make_test_all_runs_every_step_after_a_failure_and_lists_the_failed_one(failing):
    result, steps = run(*TEST_ALL)
    assert result.returncode == 0, result.stderr
    assert steps[0] == "-k lint"
    result, steps_with_failure = run(*TEST_ALL, failing=failing)
    assert result.returncode != 0
    assert steps_with_failure == steps
    assert f"These steps failed:\n  make {failing}\nmake: " in result.stderr


@needs_make
@pytest.mark.usefixtures("_checkout")
def test_make_test_all_resumes_with_the_steps_that_have_not_passed():
    _, steps = run(*TEST_ALL, failing="test-eager")
    result, resumed_steps = run(*TEST_ALL, "RESUME=1")
    assert result.returncode == 0, result.stderr
    assert resumed_steps == ["-k test-eager"]
    assert run(*TEST_ALL, "RESUME=1", "SELECT=--quick")[0].returncode != 0
    assert run(*TEST_ALL, "RESUME=0")[1] == steps


@pytest.fixture
def ci_run():
    if not (ROOT / ".ci").exists():
        pytest.skip("a source distribution has no .ci/run")
    Path(".ci").mkdir()
    return shutil.copy(ROOT / ".ci/run", ".ci")


def test_ci_prints_the_slowest_tests_and_the_time_of_each_part_after_a_failure(ci_run):
    result, (quick, suite) = run(ci_run, "quick", "suite", failing="test")
    assert result.returncode == 1
    assert quick == "test"
    assert "--passed-in=build/ci/quick.tsv" in suite
    summary = r"4.0 s +suite +test_4\n +1.0 s +quick +test_1\n\nquick +\d+ s +FAILED\nsuite +\d+ s +passed\ntotal"
    assert re.search(summary, result.stdout), result.stdout


def test_ci_does_not_trust_the_record_of_an_earlier_run(ci_run):
    run(ci_run, "quick")
    assert Path("build/ci/quick.tsv").exists()
    run(ci_run, "suite")
    assert not Path("build/ci/quick.tsv").exists()


@pytest.mark.usefixtures("_checkout")
def test_ci_resumes_at_the_interrupted_part_and_keeps_the_earlier_record(ci_run):
    parts = "quick", "pages", "suite"
    _, (_, pages, suite) = run(ci_run, *parts)
    assert len(run(ci_run, *parts, interrupted=pages.removeprefix("suite "))[1]) == 2
    result, calls = run(ci_run, "--resume", *parts)
    assert result.returncode == 0, result.stderr
    assert calls == [pages, suite]
    assert Path("build/ci/quick.tsv").exists()
    assert re.search(r"quick +passed earlier\npages +\d+ s +passed", result.stdout), result.stdout


@pytest.mark.usefixtures("_checkout")
@pytest.mark.parametrize("changed", [".gitignore", "make", "new file"], ids=["tracked", "untracked", "new"])
def test_ci_does_not_resume_on_a_changed_tree(ci_run, changed):
    run(ci_run, "quick")
    with Path(changed).open("a", encoding="utf-8") as file:
        file.write("\n")
    result, calls = run(ci_run, "--resume", "quick")
    assert (result.returncode, calls) == (2, [])
    assert "has no run of this tree" in result.stderr
