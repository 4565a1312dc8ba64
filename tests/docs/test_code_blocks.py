"""Run the code blocks of the documentation; tests/README.md explains what each block language means."""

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
from tests.support.platforms import LOOPBACK


def parametrize_pages(*languages: str) -> pytest.MarkDecorator:
    pages = [page for page in PAGES if read_blocks(page, *languages)]
    return pytest.mark.parametrize("page", pages, ids=lambda page: page.relative_to(ROOT).as_posix())


@pytest.fixture
def namespace(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[dict[str, object]]:
    """Yield the globals for a page's code, and destroy its process group afterwards.

    The globals belong to a registered module, because dataclasses and pickle look up a class's module.
    """
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", LOOPBACK)
    monkeypatch.chdir(tmp_path)
    module = types.ModuleType("page")
    monkeypatch.setitem(sys.modules, "page", module)
    with torch.random.fork_rng():
        yield vars(module)
    if dist.is_initialized():
        dist.destroy_process_group()


@pytest.fixture
def single_rank(page: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set torchrun's environment variables for a single rank if the page's code calls `init_process_group`.

    test_pasted_programs.py runs such pages on several ranks.
    """
    if any("init_process_group" in block.text for block in read_blocks(page, "python")):
        variables = {"RANK": 0, "WORLD_SIZE": 1, "LOCAL_WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 0}
        for name, value in variables.items():
            monkeypatch.setenv(name, str(value))


@parametrize_pages("python")
@pytest.mark.usefixtures("single_rank")
def test_python_blocks_run_and_print_the_documented_output(
    page: Path, namespace: dict[str, object], capsys: pytest.CaptureFixture[str]
):
    printed = None
    for block in read_blocks(page, "python", "py", "sh", "bash", "output"):
        if block.language == "python":
            code = block.text.replace('__name__ == "__main__"', "True")
            exec(compile("\n" * block.line + code, str(page), "exec"), namespace)
        elif block.language == "output" and printed is not None:
            assert printed == block.text, f"{page.name}:{block.line}"
        printed = capsys.readouterr().out if block.language == "python" else None


RUN_ELSEWHERE = {
    "README.md": ("docs/test_front_pages.py", 5),
    "quickstart.md": ("docs/test_quickstart.py", 1),
    "elastic.md": ("elastic/test_guide.py", 4),
    "jobs.md": ("docs/test_jobs.py", 12),  # the first eight in integrations/
    "planning.md": ("examples/test_compare_steps.py", 1),
    "gpu.md": ("cuda/test_graph_guide.py", 1),
    "meshes.md": ("lora/test_lora.py", 2),  # the second in examples/test_sharded_optimizer.py
}
"""The test that runs a page's `py` blocks, and how many it runs."""


@parametrize_pages("py")
def test_every_multiprocess_code_block_has_a_test(page: Path):
    test, count = RUN_ELSEWHERE[page.name]
    assert len(read_blocks(page, "py")) == count, f"run the new block in tests/{test}"
    assert f'/ "{page.name}"' in (ROOT / "tests" / test).read_text(encoding="utf-8")


def test_every_code_block_has_a_known_language():
    for page in PAGES:
        known = read_blocks(page, "python", "py", "output", "sh", "bash", "text")
        assert 2 * len(known) == len(re.findall(r"^ *```", page.read_text(encoding="utf-8"), re.MULTILINE)), page.name


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_commands_and_files_named_in_the_docs_exist(page: Path):
    text = page.read_text(encoding="utf-8")
    shell = "".join(block.text for block in read_blocks(page, "sh", "bash"))
    makefiles = "".join((ROOT / name).read_text(encoding="utf-8") for name in ("Makefile", "tests/tools/tools.mk"))
    for target in re.findall(r"^make ([a-z-]+)", shell, re.MULTILINE) + re.findall(r"`make ([a-z-]+)", text):
        assert f"\n{target}:" in makefiles
    assert set(re.findall(r"-m benchmarks ([a-z]\w*)", text)) <= set(find_benchmarks())
    for path in re.findall(r"\b(?:benchmarks|examples|tests|ptcollect)/[\w/]+\.(?:py|md|json)\b", text):
        assert (ROOT / path).exists()
