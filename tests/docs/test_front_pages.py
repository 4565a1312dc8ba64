"""The README's example, its copy in the package's metadata, and the calls in the picture of docs/index.md."""

import re
import shutil
from email import message_from_string

import pytest
import torch

import ptcollect as pc
from tests.support.pages import DOCS, ROOT, read_blocks
from tests.support.ranks import on_ranks
from tests.support.scripts import run

README = ROOT / "README.md"


def test_the_example_prints_the_mean_of_different_gradients(tmp_path):
    example, output = (block.text for block in read_blocks(README, "py", "output"))
    (tmp_path / "example.py").write_text(example)
    assert run(tmp_path / "example.py") == output

    ranks = [[eval(values) for values in re.findall(r"\[.*?\]", line)] for line in output.splitlines()]
    inputs, calls, hooks, signs = torch.tensor(ranks).unbind(1)
    assert not torch.equal(*inputs)
    mean = inputs.mean(0).expand_as(inputs)
    torch.testing.assert_close([calls, hooks, signs], [mean, mean, mean.sign()])


def test_the_long_description_has_no_relative_links(tmp_path, monkeypatch):
    pytest.importorskip("setuptools", minversion="77")
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    with (tmp_path / "README.md").open("a", encoding="utf-8") as readme:
        readme.write("\n[absolute](https://example.com/a#b)\n")
    monkeypatch.chdir(tmp_path)
    run("-c", "from setuptools import build_meta; build_meta.prepare_metadata_for_build_wheel('.')", PYTHONWARNINGS="")
    (path,) = tmp_path.glob("*.dist-info/METADATA")
    metadata = message_from_string(path.read_text(encoding="utf-8"))
    description = metadata.get_payload()
    assert metadata["Description-Content-Type"] == "text/markdown"
    assert re.findall(r"\]\((.*?)\)", description) == ["https://example.com/a#b"]
    assert "Quickstart (`docs/quickstart.md`)" in description
    assert all(block.text in description for block in read_blocks(README, "py", "sh", "output"))


@on_ranks(2)
def test_the_calls_in_the_picture_run(rank: int, n: int):
    texts = re.findall(r">([^<]+)</text>", (DOCS / "images" / "idea.svg").read_text(encoding="utf-8"))
    (chain,) = (text for text in texts if text.startswith("chain("))
    calls = [text for text in texts if "pipeline" in text]
    assert len(calls) == 3
    names = {
        "pipeline": pc.parse(chain),
        "grads": torch.ones(2),
        "trees": [torch.ones(2)] * 4,
        "ddp": torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1)),
    }
    for call in calls:
        exec(call, vars(pc) | names)
