"""Test that every public name has a summary line, a documented return value, an example and an API page entry.

The examples themselves are checked by doctest, which the test command also runs.
"""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from types import GenericAlias

import pytest

import ptcollect as pc

API = Path(__file__).parents[2] / "docs" / "api"
NAMES = {
    name: getattr(module, name.rpartition(".")[2])
    for module, prefix in ((pc, ""), (pc.codecs, "codecs."), (pc.recipes, "recipes."), (pc.topologies, "topologies."))
    for name in (prefix + public for public in module.__all__)
}
DOCUMENTED = [name for name, value in NAMES.items() if not isinstance(value, GenericAlias)]
"""Excludes `State`, an alias of dict, whose API page uses the string below its definition."""
every_name = pytest.mark.parametrize("name", DOCUMENTED)
every_function = pytest.mark.parametrize(
    "name", [name for name in DOCUMENTED if callable(NAMES[name]) and not isinstance(NAMES[name], type)]
)


def documentation(name: str) -> str:
    return inspect.getdoc(NAMES[name]) or ""


@every_name
def test_docstring_starts_with_a_one_line_summary(name: str):
    first, *rest = documentation(name).splitlines() or [""]
    assert re.fullmatch(r"\S.*\S[.:]", first), f"{name}: expected one sentence on one line, got {first!r}"
    assert not rest or not rest[0], f"{name}: an empty line comes after the first"


@every_name
def test_docstring_has_an_example(name: str):
    assert re.search(r"^ *>>> ", documentation(name), flags=re.MULTILINE), f"{name} has no doctest"


@every_function
def test_docstring_has_a_returns_section(name: str):
    assert section(name, "Returns"), f"{name} returns something and does not say what"


@every_function
def test_docstring_documents_every_argument(name: str):
    described = set(re.findall(r"^    \*{0,2}(\w+):", section(name, "Args"), flags=re.MULTILINE))
    takes = {parameter for parameter in inspect.signature(NAMES[name]).parameters if parameter != "return"}
    assert described == takes, f"{name} takes {sorted(takes)} and describes {sorted(described)}"


@pytest.mark.parametrize("name", [name for name in NAMES if not inspect.ismodule(NAMES[name])])
def test_public_name_is_on_an_api_page(name: str):
    pages = "\n".join(page.read_text() for page in API.glob("*.md"))
    path = rf"{re.escape(name)}(\.{name.rpartition('.')[2]})?"  # codecs.sign.sign, where codecs.sign is a module too
    assert re.search(rf"^::: ptcollect\.((codecs|topologies)\.)?{path}$", pages, flags=re.MULTILINE), (
        f"ptcollect.{name} is on no API page; add the line '::: ptcollect.{name}' to a page in docs/api/"
    )


def test_dir_shows_public_names_only():
    assert sorted(dir(pc)) == sorted(pc.__all__)
    assert "State" in dir(pc)


def section(name: str, heading: str) -> str:
    """Return the indented text under ``heading:`` in the docstring of `name`."""
    found = re.search(rf"^{heading}:\n((?:    .*\n?|\n)+)", documentation(name), flags=re.MULTILINE)
    return found[1] if found else ""
