"""Tests the README's programs, the package's long description, and the opening and diagram of docs/index.md."""

import re
import shutil
from email import message_from_string

import pytest
import torch

import ptcollect as pc
from tests.docs.edits import add_before_loop, paste_in_order, replace_call
from tests.support.gathering import gather_objects
from tests.support.pages import DOCS, ROOT, read_blocks
from tests.support.platforms import LOOPBACK
from tests.support.ranks import on_ranks
from tests.support.scripts import run

README = ROOT / "README.md"
TEXT = README.read_text(encoding="utf-8")
(OPENING,) = (block.text for block in read_blocks(README, "python"))
TRAIN, *SNIPPETS = (block.text for block in read_blocks(README, "py"))
STAGE, HOOK = SNIPPETS
ATTACH_PIPELINE, ATTACH_NAME = (f"{call}\n" for call in re.findall(r"`(pc\.attach.*?)`", TEXT))
EDITED = {
    "loop": TRAIN,
    "ring": TRAIN.replace("all_to_all_avg", "ring_reduce"),
    "hook": replace_call(TRAIN, HOOK),
    "stage": add_before_loop(TRAIN, STAGE),
    "overlap": replace_call(TRAIN, ATTACH_PIPELINE),
    "attach": replace_call(TRAIN, ATTACH_NAME),
    "hook and stage": paste_in_order(OPENING + TRAIN, *SNIPPETS),
    "overlap and stage": replace_call(add_before_loop(TRAIN, STAGE), ATTACH_PIPELINE),
}


def test_the_first_page_of_the_site_has_the_opening_of_the_readme():
    opening, heading, _ = TEXT.partition("**Your own function**")
    assert heading
    page = (DOCS / "index.md").read_text(encoding="utf-8")
    unwrapped = re.sub(r"\(\n +(.*)\n\)", r"(\1)", page)  # the site's code blocks are narrower
    assert unwrapped.startswith(opening.replace("](docs/", "]("))


def test_the_readme_explains_every_stage_of_its_programs():
    chains = "\n".join(re.findall(r"pc\.chain\((.*)\)", OPENING + TRAIN))
    assert set(re.findall(r"pc\.(\w+\(.*?\))", chains)) == set(re.findall(r"^\| `(.*?)` \|", TEXT, re.MULTILINE))


def test_the_example_trains_with_the_command_on_the_page(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(TRAIN)
    arguments = re.search(r"`torchrun (.*?)`", TEXT)[1].split()
    output = run("-m", "torch.distributed.run", *arguments, GLOO_SOCKET_IFNAME=LOOPBACK)
    assert re.fullmatch(r"loss 0\.00\d\d", "\n".join(re.findall(r".*loss.*", output))), output


def take_first_step(program):
    """Return the gradients and the parameters after one step in the existing process group."""
    names = {"print": lambda text: None}
    exec(re.sub(r"dist\.\w+_process_group.*", "", program).replace("range(100)", "range(1)"), names)
    params = list(names["model"].parameters())
    return torch.cat([p.grad.flatten() for p in params]), torch.cat([p.detach().flatten() for p in params])


@on_ranks(2, edit=EDITED)
def test_the_readme_example_averages_gradients_across_ranks(rank: int, n: int, edit: str):
    local, _ = take_first_step(replace_call(TRAIN, ""))
    mean = torch.stack(gather_objects(local)).mean(0)
    assert (local - mean).abs().max() > 1
    assert mean.abs().max() > 2  # so the result shows whether the custom stage has run
    grads, params = take_first_step(EDITED[edit])
    torch.testing.assert_close(grads, mean.clamp(-1, 1) if edit.endswith("stage") else mean, rtol=0, atol=0.08)
    assert torch.equal(*gather_objects(params))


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
    assert all(block.text in description for block in read_blocks(README, "python", "py", "sh", "output"))


@on_ranks(2)
def test_the_code_in_the_overview_diagram_runs(rank: int, n: int):
    texts = re.findall(r">([^<]+)</text>", (DOCS / "images" / "idea.svg").read_text(encoding="utf-8"))
    (chain,) = (text for text in texts if text.startswith("chain("))
    assert f"pipeline = {chain}\n" in TRAIN.replace("pc.", "")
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
