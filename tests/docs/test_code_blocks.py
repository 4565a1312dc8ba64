"""Run the code blocks of the documentation; CONTRIBUTING.md explains what each block language means."""

from __future__ import annotations

import re
import sys
import types
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from benchmarks.__main__ import find_benchmarks
from tests.support.pages import PAGES, ROOT, read_blocks


def pages_with(*languages: str) -> pytest.MarkDecorator:
    pages = [page for page in PAGES if read_blocks(page, *languages)]
    return pytest.mark.parametrize("page", pages, ids=lambda page: page.relative_to(ROOT).as_posix())


@pytest.fixture
def namespace(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[dict[str, object]]:
    """That of a module which exists, since dataclasses and pickle look theirs up; a page's leftovers are removed."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.chdir(tmp_path)
    module = types.ModuleType("page")
    monkeypatch.setitem(sys.modules, "page", module)
    with torch.random.fork_rng():
        yield vars(module)
    if dist.is_initialized():
        dist.destroy_process_group()


@pages_with("python")
def test_the_page_runs(page: Path, namespace: dict[str, object], capsys: pytest.CaptureFixture[str]):
    printed = None
    for block in read_blocks(page, "python", "py", "sh", "bash", "output"):
        if block.language == "python":
            exec(compile("\n" * block.line + block.text, str(page), "exec"), namespace)
        elif block.language == "output" and printed is not None:
            assert printed == block.text, f"{page.name}:{block.line}"
        printed = capsys.readouterr().out if block.language == "python" else None


@pages_with("py")
def test_a_page_with_blocks_for_several_processes_has_its_own_test(page: Path):
    assert any(f'/ "{page.name}"' in path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_commands_and_files_exist(page: Path):
    text = page.read_text()
    shell = "".join(block.text for block in read_blocks(page, "sh", "bash"))
    for target in re.findall(r"^make ([a-z-]+)", shell, re.MULTILINE) + re.findall(r"`make ([a-z-]+)", text):
        assert f"\n{target}:" in (ROOT / "Makefile").read_text()
    assert set(re.findall(r"-m benchmarks ([a-z]\w*)", text)) <= set(find_benchmarks())
    for path in re.findall(r"\b(?:benchmarks|examples|tests|ptcollect)/[\w/]+\.(?:py|md|json)\b", text):
        assert (ROOT / path).exists()
