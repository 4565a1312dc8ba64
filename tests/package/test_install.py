"""Test how the Makefile creates and updates its virtual environments, with a mock of Python and pip."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.pages import ROOT
from tests.support.platforms import needs_posix

pytestmark = [
    needs_posix,
    pytest.mark.skipif(not shutil.which("make"), reason="needs make"),
    pytest.mark.parametrize("stamp", [Path(".venv/.installed-demo"), Path(".venv-cuda/.torch")], ids=str),
]

# The module that FAILING names exits with an error.
PYTHON = """#!/bin/sh
[ "$1" = -m ] || exit 0
for last; do :; done
case "$*" in
  "-m venv "*) mkdir -p "$last/bin" && ln -s "$0" "$last/bin/python" ;;
  *" -q"*) ;;
  *) echo "details from pip" ;;
esac
[ "$2" != "$FAILING" ]
"""


@pytest.fixture(autouse=True)
def _checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("Makefile", "constraints.txt", "pyproject.toml", "requirements-ci.txt", "setup.py"):
        shutil.copy(ROOT / name, name)
    shutil.copytree(ROOT / "tests/tools", "tests/tools")
    for name in ("first", "second"):
        Path(name).write_text(PYTHON, encoding="utf-8")
        Path(name).chmod(0o755)


def install(stamp: Path, python: str, failing: str = "") -> str:
    """Run `make` for the target `stamp`, check the exit code, and return the output."""
    command = ["make", "--always-make", f"PYTHON={Path(python).resolve()}", str(stamp)]
    environment = {"PATH": os.environ["PATH"], "FAILING": failing}  # without the variables of an enclosing make
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert bool(result.returncode) == bool(failing), result.stderr
    return result.stdout


def find_python(stamp: Path) -> str:
    return (stamp.parent / "bin/python").resolve().name


def test_a_first_install_prints_the_download_size_and_the_output_of_pip(stamp: Path) -> None:
    output = install(stamp, "first", failing="pip")
    assert output.index("GB to download") < output.index("details from pip")


@pytest.mark.parametrize("failing", ["venv", "pip"])
def test_environment_from_a_failed_first_install_is_recreated(stamp: Path, failing: str) -> None:
    install(stamp, "first", failing)
    assert not stamp.exists()
    install(stamp, "second")
    assert find_python(stamp) == "second"


def test_a_failed_update_keeps_the_environment(stamp: Path) -> None:
    install(stamp, "first")
    install(stamp, "second", failing="pip")
    assert "GB to download" not in install(stamp, "second")
    assert find_python(stamp) == "first"


def test_an_environment_that_the_user_created_is_kept(stamp: Path) -> None:
    subprocess.run([Path("first").resolve(), "-m", "venv", stamp.parent], check=True)
    install(stamp, "second")
    assert find_python(stamp) == "first"
