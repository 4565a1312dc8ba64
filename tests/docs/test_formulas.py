"""The formulas of docstrings, as the API pages render them."""

from __future__ import annotations

from pathlib import Path

import griffe
import markdown
import pytest

from tests.support.pages import DOCS, ROOT


def render_formulas(module: str, folder: Path) -> dict[str, str]:
    """Return the HTML of the docstrings in `module` that have formulas, by the name of their object."""
    extensions = griffe.load_extensions(str(DOCS / "docstrings.py"))
    pending = [griffe.load(module, search_paths=[folder], extensions=extensions, allow_inspection=False)]
    rendered = {}
    while pending:
        documented = pending.pop()
        pending += [member for member in documented.members.values() if not member.is_alias]
        if documented.docstring and "math" in documented.docstring.value:
            rendered[documented.path] = markdown.markdown(documented.docstring.value)
    return rendered


@pytest.mark.parametrize(
    "text",
    [
        "Before :math:`x_i + y_i` after.",
        "Before\n:math:`x_i + y_i` after.",
        "Before :math:`x_i\n+ y_i` after.",
    ],
    ids=["within a line", "at the start of a line", "across lines"],
)
def test_an_inline_formula_stays_in_its_sentence(text: str, tmp_path: Path):
    (tmp_path / "sample.py").write_text(f'def stage():\n    """{text}"""\n', encoding="utf-8")
    html = render_formulas("sample", tmp_path)["sample.stage"]
    assert html.startswith("<p>Before")
    assert html.endswith(" after.</p>")
    assert html.count("<p>") == html.count('display="inline"') == 1
    assert "<msub><mi>y</mi><mi>i</mi></msub>" in html


def test_no_formula_of_the_package_is_shown_as_source():
    rendered = render_formulas("ptcollect", ROOT)
    assert rendered
    assert [name for name, html in rendered.items() if ":math:" in html or ".. math::" in html] == []
