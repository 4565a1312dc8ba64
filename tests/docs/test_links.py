"""Links and pictures of the documentation."""

from __future__ import annotations

import ast
import re
from collections import Counter

from mkdocs.config import load_config

from tests.support.pages import DOCS, PAGES, ROOT


def test_every_page_is_in_the_navigation():
    listed = re.findall(r"[\w/]+\.md$", (ROOT / "mkdocs.yml").read_text(encoding="utf-8"), flags=re.MULTILINE)
    assert sorted(DOCS / name for name in listed) == sorted([DOCS / "index.md", *DOCS.rglob("*.md")])
    assert not (DOCS / "index.md").exists(), "docs/readme.py generates it from the README"


def test_the_navigation_has_the_groups_and_order_of_the_readme():
    """The README omits the site's front page, and links only to the first page of the API reference."""
    table = (ROOT / "README.md").read_text(encoding="utf-8").partition("## Documentation")[2]
    rows = re.findall(r"^\| ([^|]+) \| (\[.*)$", table, flags=re.MULTILINE)
    navigation = []
    for group in load_config(str(ROOT / "mkdocs.yml")).nav:
        ((title, entries),) = group.items()
        targets = [target for entry in entries for target in entry.values() if target != "index.md"]
        navigation.append((title, [each if isinstance(each, str) else each[0]["API reference"] for each in targets]))
    assert navigation == [(title, re.findall(r"\]\(docs/([^)#]+)", links)) for title, links in rows]


def read_prose(page):
    """Return the text of `page` without its code blocks."""
    return re.sub(r"(?s)```.*?```", "", page.read_text(encoding="utf-8"))


def test_every_link_has_a_target():
    for page in PAGES:
        for target in re.findall(r"\]\(([^)#:\s]+)[#)]", read_prose(page)):
            assert (page.parent / target).exists(), f"{page.name} links to {target}"


def test_reference_style_links_are_defined_on_their_page():
    """Check that every Markdown link of the form ``[text][label]`` has its label defined on the same page.

    mkdocstrings resolves ``[text][ptcollect.name]`` without a definition, but a repository viewer shows raw text.
    """
    undefined = []
    for page in PAGES:
        prose = re.sub(r"`[^`]+`", "code", read_prose(page))
        labels = [label or text for text, label in re.findall(r"\[([^\[\]]+)\]\[([^\[\]]*)\]", prose)]
        undefined += [f"{page.name}: {label}" for label in labels if f"\n[{label}]: " not in prose]
    assert not undefined, "write [text](api/page.md#ptcollect.name)"


def test_the_site_is_configured_to_work_from_disk():
    config = load_config(str(ROOT / "mkdocs.yml"))
    config.plugins["material/offline"].on_config(config)
    assert not config.use_directory_urls
    assert config.extra["homepage"] == "index.html"
    assert all((DOCS / script).is_file() for script in config.extra["polyfills"])


def has_anchor(page, anchor):
    """Return whether `anchor` names a heading of `page`, one of its API entries, or a member of an entry."""
    prose = read_prose(page)
    titles = re.findall(r"^#+ (.+)$", prose, flags=re.MULTILINE)
    headings = {re.sub(r"[^\w-]", "", title.lower().replace(" ", "-")) for title in titles}
    entries = re.findall(r"^::: (\S+)$", prose, flags=re.MULTILINE)
    return anchor in headings or anchor in entries or anchor.rpartition(".")[0] in entries


def test_every_linked_anchor_exists():
    """Check anchors on all pages, including the README, changelog and results, which mkdocs does not build."""
    broken = [
        f"{page.name} links to {path}#{anchor}"
        for page in PAGES
        for path, anchor in re.findall(r"\]\(([^)#:\s]*)#([^)]+)\)", page.read_text(encoding="utf-8"))
        if not has_anchor(page.parent / path if path else page, anchor)
    ]
    assert not broken


def test_troubleshooting_quotes_real_messages():
    messages = re.findall(
        r"^\| `([^`]+)` \|", (DOCS / "troubleshooting.md").read_text(encoding="utf-8"), flags=re.MULTILINE
    )
    assert messages
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "ptcollect").rglob("*.py"))
    source = re.sub(r'"\n *f?"', "", source)  # joins strings that continue on the next line
    assert [message for message in messages if message not in source] == []


def test_the_index_of_the_examples_lists_every_file_once():
    page = (ROOT / "examples" / "README.md").read_text(encoding="utf-8")
    listed = re.findall(r"\[(\w+\.py)\]\(\1\)", page)
    assert sorted(listed) == sorted(path.name for path in (ROOT / "examples").glob("*.py"))


def test_every_reducer_has_a_message_diagram():
    page = (DOCS / "api" / "reducers.md").read_text(encoding="utf-8")
    for name in re.findall(r"^::: ptcollect\.(\w+)$", page, flags=re.MULTILINE):
        picture = f"../images/reducers/{name}.svg"
        assert f"]({picture})" in page, f"add ![{name} messages]({picture}) to docs/api/reducers.md"
        assert (DOCS / "api" / picture).exists(), f"run python docs/pictures.py {name}.svg"


def test_pictures_exist_and_are_shown():
    pages = {page: page.read_text(encoding="utf-8") for page in PAGES}
    shown = {
        (page.parent / path).resolve()
        for page, text in pages.items()
        for path in re.findall(r"!\[[^\]]*\]\((\S+)\)", text)
    }
    assert shown == {path.resolve() for path in (DOCS / "images").rglob("*.*")}


WIDTH = 84
"""The longest code line that the site shows without scrolling; also set in docs/ruff.toml and pyproject.toml."""


def test_code_lines_fit_the_page_width():
    shown = {}
    for page in (ROOT / "README.md", *DOCS.rglob("*.md")):
        shown[page] = re.findall(
            r"^ *```\w*\n(.*?)^ *```$", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL
        )
    for module in (ROOT / "ptcollect").rglob("*.py"):  # the API pages show doctests
        documented = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
        nodes = [
            node for node in ast.walk(ast.parse(module.read_text(encoding="utf-8"))) if isinstance(node, documented)
        ]
        texts = [ast.get_docstring(node) or "" for node in nodes]
        shown[module] = [code for text in texts for code in re.findall(r"^ *>>> .*(?:\n *\S.*)*", text, re.MULTILINE)]
    wide = [
        f"{path.relative_to(ROOT)}: {line}"
        for path, blocks in shown.items()
        for line in "\n".join(blocks).splitlines()
        if len(line) > WIDTH
    ]
    assert not wide, "\n".join(wide)


def test_the_limits_page_opens_with_a_short_list_of_what_rules_the_library_out():
    first_section = read_prose(DOCS / "limits.md").split("\n## ")[1]
    assert first_section.startswith("When not to use ptcollect")
    assert len(first_section.split()) <= 250


def list_navigation_titles(entries):
    """Return the title of each page in the navigation `entries`, including those of nested sections."""
    titles = []
    for entry in entries:
        ((title, target),) = entry.items()
        titles += [title] if isinstance(target, str) else list_navigation_titles(target)
    return titles


def find_repeated(titles):
    counts = Counter(title.casefold() for title in titles)
    return [title for title, count in counts.items() if count > 1]


def test_no_two_pages_have_the_same_heading():
    pages = (ROOT / "README.md", *DOCS.rglob("*.md"))
    headings = [re.search(r"^# (.+)$", read_prose(page), flags=re.MULTILINE)[1] for page in pages]
    assert find_repeated(headings) == []


def test_no_two_pages_have_the_same_title_in_the_navigation():
    """The site shows these titles in its search results and in the browser's tabs, without their sections."""
    assert find_repeated(list_navigation_titles(load_config(str(ROOT / "mkdocs.yml")).nav)) == []
