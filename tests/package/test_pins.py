"""Test that the pinned dependencies allow every supported Python version, according to their installed metadata.

The metadata does not show whether wheels exist for a Python version. The GitHub workflow covers that by installing the
dependencies on the oldest and the newest supported Python.
"""

import re
from importlib.metadata import distributions

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from tests.support.pages import ROOT

PYTHONS = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def read_pins(python: str) -> list[Requirement]:
    """Return the pins that apply to `python`, a version such as "3.12"."""
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    pins = [Requirement(line) for line in lines if line and not line.startswith("#")]
    environment = {"python_version": python, "python_full_version": f"{python}.0"}
    return [pin for pin in pins if pin.marker is None or pin.marker.evaluate(environment)]


@pytest.mark.parametrize("python", PYTHONS)
def test_pinned_dependencies_support_each_python_version(python: str) -> None:
    conflicts = []
    for pin in read_pins(python):
        for metadata in (distribution.metadata for distribution in distributions(name=pin.name)):
            required = SpecifierSet(metadata.get("Requires-Python", ""))
            if metadata["Version"] in pin.specifier and python not in required:
                conflicts.append(f"{pin} needs Python {required}")
    assert not conflicts, "add markers in constraints.txt:\n" + "\n".join(conflicts)


@pytest.mark.parametrize("python", PYTHONS)
def test_each_python_has_one_pin_of_torch(python: str) -> None:
    assert [pin.name for pin in read_pins(python)].count("torch") == 1


def test_the_workflow_runs_the_oldest_and_the_newest_python() -> None:
    if not (ROOT / ".github").exists():
        pytest.skip("a source distribution has no workflow")
    workflow = (ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8")
    assert f'python-version: ["{PYTHONS[0]}", "{PYTHONS[-1]}"]' in workflow
