"""docs/jobs.md shows the examples that `make test-tools` runs. `make test-deepspeed` runs its block for ZeRO."""

import re

import pytest

from tests.support.pages import DOCS, ROOT, read_blocks

VERL_OPTIONS = re.findall(r"^- `(\S+=\S+)`$", (DOCS / "jobs.md").read_text(encoding="utf-8"), re.MULTILINE)


@pytest.mark.parametrize("name", ["llama_factory.py", "swift_plugin.py"])
def test_the_page_shows_the_whole_example_and_its_command(name):
    _, docstring, code = (ROOT / "examples" / name).read_text(encoding="utf-8").split('"""')
    blocks = [block.text.strip() for block in read_blocks(DOCS / "jobs.md", "py", "sh")]
    assert code.strip() in blocks
    assert docstring.splitlines()[-1] in blocks


def test_the_page_shows_the_whole_plugin_for_axolotl():
    *_, code = (ROOT / "examples" / "axolotl_plugin.py").read_text(encoding="utf-8").split('"""')
    assert code.strip() in [block.text.strip() for block in read_blocks(DOCS / "jobs.md", "py")]


def test_the_page_and_the_plugin_give_the_same_options_for_verl():
    assert (ROOT / "examples" / "verl_plugin.py").read_text(encoding="utf-8").split("\n\n")[1].split() == VERL_OPTIONS
