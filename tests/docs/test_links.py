"""A reader finds every page: each of docs/ is reached by links from the home page alone."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import ptcollect as pc

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"


def linked(page: Path) -> set[Path]:
    """The pages that `page` links to."""
    targets = re.findall(r"\]\(([^)#\s]+\.md)(?:#[^)]*)?\)", page.read_text())
    return {(page.parent / target).resolve() for target in targets if "://" not in target}


def test_every_page_is_reached_from_the_home_page():
    found, ahead = set[Path](), {(DOCS / "index.md").resolve()}
    while ahead:
        found |= ahead
        ahead = {page for each in ahead for page in linked(each) if page.is_relative_to(DOCS.resolve())} - found
    assert {page.resolve() for page in DOCS.rglob("*.md")} - found == set()


def test_no_page_says_not_yet_of_what_exists():
    for page in [ROOT / "README.md", *DOCS.rglob("*.md")]:
        for said in re.findall(r"[^|.:;\n]*\bnot\b[^|.:;\n]*\byet\b[^|.:;\n]*", page.read_text()):
            names = set(re.findall(r"`(?:pc\.)?(\w+)", said)) & {*pc.__all__}
            assert not names, f"{page.name} says {said.strip()!r}, but there is {names}"


def test_what_the_readme_promises_was_measured():
    table = r"^\| .* \| (.*) \| \[`(\w+\.py)`\]\((\S+)\) \|$"  # promise, figures, what measures them
    rows = re.findall(table, (ROOT / "README.md").read_text(), flags=re.MULTILINE)
    assert rows
    for measured, script, page in rows:
        text = (ROOT / page).read_text()
        assert (ROOT / "benchmarks" / script).exists() or (ROOT / "examples" / script).exists()
        figures = re.findall(r"\d[\d,.]*\d|\d", measured)
        missing = [each for each in figures if not re.search(rf"(?<![\d.,]){re.escape(each)}(?!\d)", text)]
        assert not missing, f"README.md says {missing} in {measured!r}; {page} does not, any more: take its figures"


def test_the_gallery_has_every_example():
    page = (DOCS / "gallery.md").read_text()
    programs = {path.name for path in (ROOT / "examples").glob("*.py") if "\ndef main(" in path.read_text()}
    assert not {name for name in programs if f"examples/{name}" not in page}


def test_each_reducer_shows_who_sends_what_to_whom():
    page = (DOCS / "api" / "reducers.md").read_text()
    for name in re.findall(r"^::: ptcollect\.(\w+)$", page, flags=re.MULTILINE):
        assert f"](../images/reducers/{name}.svg)" in page, f"add {name} to docs/pictures.py, and its picture here"


def test_pictures_exist_and_are_shown():
    pages = {page: page.read_text() for page in [ROOT / "README.md", *DOCS.rglob("*.md")]}
    shown = {
        (page.parent / path).resolve()
        for page, text in pages.items()
        for path in re.findall(r"!\[[^\]]*\]\((\S+)\)", text)
    }
    assert shown == {path.resolve() for path in (DOCS / "images").rglob("*.*")}


WIDTH = 84
"""Of code that the pages show without cutting it or scrolling; docs/ruff.toml and pyproject.toml have it too."""


def test_code_on_a_page_is_never_cut():
    shown = {}
    for page in DOCS.rglob("*.md"):
        shown[page] = re.findall(r"^ *```\w*\n(.*?)^ *```$", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    for module in (ROOT / "ptcollect").rglob("*.py"):  # the API pages show doctests
        documented = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
        nodes = [node for node in ast.walk(ast.parse(module.read_text())) if isinstance(node, documented)]
        texts = [ast.get_docstring(node) or "" for node in nodes]
        shown[module] = [code for text in texts for code in re.findall(r"^ *>>> .*(?:\n *\S.*)*", text, re.MULTILINE)]
    wide = [
        f"{path.relative_to(ROOT)}: {line}"
        for path, blocks in shown.items()
        for line in "\n".join(blocks).splitlines()
        if len(line) > WIDTH
    ]
    assert not wide, "\n".join(wide)


ANSWERS = {
    "training.md": "AMP autocast GradScaler accelerate Lightning Trainer transformers LoRA PEFT GANs resume",
    "meshes.md": "HSDP FSDP2 experts tensor parallelism",
    "local_sgd.md": "DiLoCo",
    "pitfalls.md": "KeyError torchrun",
}
"""What people type into the search, and the page that answers."""


def test_a_search_finds_the_page_that_answers():
    for page, words in ANSWERS.items():
        text = set(re.findall(r"\w+", (DOCS / page).read_text().lower()))
        missing = set(words.lower().split()) - text
        assert not missing, f"{page} says nothing of {missing}"
