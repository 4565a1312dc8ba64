"""MkDocs hooks that make README.md the first page of the site."""

from __future__ import annotations

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

README = Path(__file__).parents[1] / "README.md"
LINK_OUT_OF_THE_SITE = re.compile(r"\[([^\]]+)\]\((?!docs/|#|\w+:)([^)#]+)[^)]*\)")


def convert_readme(text: str) -> str:
    """Make the links relative to docs/, and name the files that the site lacks."""

    def name_file(link: re.Match[str]) -> str:
        title, path = link.groups()
        return f"`{path}`" if path.endswith(title) else f"{title} (`{path}`)"

    return LINK_OUT_OF_THE_SITE.sub(name_file, text).replace("](docs/", "](")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    content = convert_readme(README.read_text(encoding="utf-8"))
    files.append(File.generated(config, "index.md", content=content))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Redirect the pages' links to the README, which work in the repository."""
    return markdown.replace("](../README.md", "](index.md")
