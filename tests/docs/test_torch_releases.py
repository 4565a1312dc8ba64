"""`doctor` and the limits page name the same torch releases."""

import re

import pytest
from packaging.requirements import Requirement

from ptcollect.commands.diagnostics import agreement
from ptcollect.foundation.torch_internals.releases import PARTLY_TESTED, TESTED
from tests.commands.test_commands import facts
from tests.support.pages import DOCS, ROOT


def list_releases(text):
    """Return the releases that `text` names, alone or as a range such as "2.11 to 2.16"."""
    spans = re.findall(r"\b2\.(\d+)(?:[.\d]*\s+to\s+2\.(\d+))?", text)
    return {f"2.{minor}" for first, last in spans for minor in range(int(first), int(last or first) + 1)}


def test_the_limits_page_names_the_releases_that_doctor_knows():
    page = (DOCS / "limits.md").read_text(encoding="utf-8")
    ((whole, parts),) = re.findall(r"\| torch \| (.*) \| The whole test suite \|\n\| \| (.*) \| Parts of it \|", page)
    assert list_releases(whole) == set(TESTED)
    assert list_releases(parts) - set(TESTED) == set(PARTLY_TESTED)
    assert f"torch=={PARTLY_TESTED[0]}.0" in (ROOT / "requirements-oldest.txt").read_text(encoding="utf-8")


@pytest.mark.parametrize("version", ["2.5.1", "2.6.0a0+ecf3bae40a.nv25.1", "2.6.0+cu124", "2.11.0a0", "2.17.0.dev1"])
def test_installing_keeps_a_supported_torch_even_if_it_is_a_prerelease(version):
    requirement = Requirement(re.search(r'"(torch>.*?)"', (ROOT / "pyproject.toml").read_text(encoding="utf-8"))[1])
    assert requirement.specifier.contains(version, prereleases=True) == (version != "2.5.1")


def test_ci_installs_the_tested_releases():
    pins = "".join((ROOT / name).read_text(encoding="utf-8") for name in ("constraints.txt", "requirements-ci.txt"))
    assert tuple(dict.fromkeys(re.findall(r"^torch==(\d+\.\d+)", pins, re.MULTILINE))) == TESTED


@pytest.mark.parametrize(
    ("version", "verdict", "words"),
    [
        ("2.16.0+cpu", "ok", "(tested)"),
        ("2.12.1", "ok", "(partly tested)"),
        ("2.17.0", "warning", "(not tested)"),
    ],
)
def test_doctor_reports_whether_a_torch_release_is_tested(version, verdict, words):
    (finding,) = agreement.versions([facts(0, torch=version)])
    assert f"'{verdict}'" in repr(finding)
    assert words in repr(finding)
