"""The pages of the documentation and their fenced code blocks."""

import re
import textwrap
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = [
    *sorted(ROOT.glob("*.md")),
    *sorted((ROOT / "examples").glob("*.md")),
    ROOT / "tests" / "README.md",
    ROOT / "tests" / "cuda" / "standins" / "README.md",
    *sorted((ROOT / "benchmarks").rglob("*.md")),
    *sorted(DOCS.rglob("*.md")),
]


class Block(NamedTuple):
    language: str
    text: str
    line: int
    """Number of the line with the opening fence."""


def read_blocks(page: Path, *languages: str) -> list[Block]:
    """Return the fenced code blocks of `page` that are in one of `languages`, in order."""
    text = page.read_text(encoding="utf-8")
    return [
        Block(match[1], textwrap.dedent(match[2]), text.count("\n", 0, match.start(2)))
        for match in re.finditer(r"^ *```(\w*)[^\n]*\n(.*?)^ *```$", text, flags=re.MULTILINE | re.DOTALL)
        if match[1] in languages
    ]
