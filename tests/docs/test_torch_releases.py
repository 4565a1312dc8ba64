"""`doctor` and the limits page name the same torch releases."""

import re

import pytest

from ptcollect.commands.diagnostics import agreement
from ptcollect.foundation.torch_internals import SUPPORTED, TESTED
from tests.commands.test_commands import facts
from tests.support.pages import DOCS, ROOT


def list_releases(text):
    """Return the releases that `text` names, alone or as a range such as "2.11 to 2.16"."""
    spans = re.findall(r"\b2\.(\d+)(?:[.\d]*\s+to\s+2\.(\d+))?", text)
    return {f"2.{minor}" for first, last in spans for minor in range(int(first), int(last or first) + 1)}


def test_the_limits_page_names_the_releases_that_doctor_knows():
    entry = re.search(
        r"^- \*\*torch\.\*\* (.*(?:\n  .*)*)", (DOCS / "limits.md").read_text(encoding="utf-8"), re.MULTILINE
    )[1]
    assert list_releases(re.split(r"\.\s", entry)[0]) == set(TESTED)
    assert list_releases(entry) == set(SUPPORTED)
    assert f'"torch>={SUPPORTED[0]}"' in (ROOT / "pyproject.toml").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("version", "verdict", "words"),
    [
        ("2.14.1+cpu", "ok", "(tested)"),
        ("2.12.1", "ok", "(ran with an earlier ptcollect)"),
        ("2.17.0", "warning", "(not tested)"),
    ],
)
def test_doctor_tells_how_far_a_release_has_run(version, verdict, words):
    (finding,) = agreement.versions([facts(0, torch=version)])
    assert f"'{verdict}'" in repr(finding)
    assert words in repr(finding)
