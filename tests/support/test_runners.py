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

# It logs its arguments, records a test as pytest would, and fails if the last argument is FAILING.
MAKE = """#!/bin/sh
echo "$*" >> calls
for last; do :; done
[ -z "$PYTEST_OPTIONS" ] || printf '%s\tpassed\ttest_%s\n' $# $# >> "${PYTEST_OPTIONS##*--record=}"
[ "$last" != "$FAILING" ]
"""


@pytest.fixture(autouse=True)
def _mock_make(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("make").write_text(MAKE, encoding="utf-8")
    Path("make").chmod(0o755)


def run(*command, failing=""):
    """Return the result of `command`, and the arguments of each call of the mock."""
    Path("calls").write_text("", encoding="utf-8")
    environment = {"PATH": f"{Path.cwd()}:{os.environ['PATH']}", "FAILING": failing}  # none of an enclosing make
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return result, Path("calls").read_text(encoding="utf-8").splitlines()


@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
@pytest.mark.parametrize("failing", ["lint", "test-eager"])
def test_make_test_all_runs_every_step_after_a_failure_and_lists_the_failed_one(failing):
    command = [shutil.which("make"), "-f", ROOT / "Makefile", "-I", ROOT, "SUBMAKE=./make", "test-all"]
    result, steps = run(*command)
    assert result.returncode == 0, result.stderr
    assert steps[0] == "-k lint"
    result, steps_with_failure = run(*command, failing=failing)
    assert result.returncode != 0
    assert steps_with_failure == steps
    assert f"These steps failed:\n  make {failing}\nmake: " in result.stderr


@pytest.fixture
def ci_run():
    if not (ROOT / ".ci").exists():
        pytest.skip("a source distribution has no .ci/run")
    Path(".ci").mkdir()
    return shutil.copy(ROOT / ".ci/run", ".ci")


def test_ci_prints_the_slowest_tests_and_the_time_of_each_part_after_a_failure(ci_run):
    result, (quick, core) = run(ci_run, "quick", "core", failing="test")
    assert result.returncode == 1
    assert quick == "test"
    assert "--passed-in=build/ci/quick.tsv" in core
    summary = r"4.0 s +core +test_4\n +1.0 s +quick +test_1\n\nquick +\d+ s +FAILED\ncore +\d+ s +passed\ntotal"
    assert re.search(summary, result.stdout), result.stdout


def test_ci_does_not_trust_the_record_of_an_earlier_run(ci_run):
    run(ci_run, "quick")
    assert Path("build/ci/quick.tsv").exists()
    run(ci_run, "core")
    assert not Path("build/ci/quick.tsv").exists()
