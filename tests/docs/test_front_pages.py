"""Tests the README's programs, its diagram, and its copies on the site and in the package's description."""

import re
import runpy
import shutil
from email import message_from_string

import pytest
import torch

import ptcollect as pc
from tests.support.gathering import gather_objects
from tests.support.pages import DOCS, ROOT, read_blocks
from tests.support.platforms import LOOPBACK
from tests.support.ranks import on_ranks
from tests.support.scripts import run

README = ROOT / "README.md"
TEXT = README.read_text(encoding="utf-8")
OPENING, *_ = (block.text for block in read_blocks(README, "python"))
SETUP, ATTACH, HOOK, CALL, STAGE = (block.text for block in read_blocks(README, "py"))
TRAIN = SETUP + CALL
EDITED = {
    "loop": TRAIN,
    "ring": TRAIN.replace('pc.compress("sqrt8"), pc.average()', 'pc.shard(), pc.compress("sqrt8"), pc.ring_reduce()'),
    "hook": SETUP + HOOK,
    "stage": SETUP + STAGE + CALL,
    "overlap": SETUP + ATTACH,
    "attach": SETUP + ATTACH.replace("attach(pipeline", 'attach("sqrt8"'),
    "hook and stage": SETUP + STAGE + HOOK,
    "overlap and stage": SETUP + STAGE + ATTACH,
}


def test_the_first_page_of_the_site_is_the_readme_with_links_that_work_there():
    page = runpy.run_path(str(DOCS / "readme.py"))["convert_readme"](TEXT)
    assert re.findall(r"\]\((.*?)\)", page) == re.findall(r"\]\(docs/(.*?)\)", TEXT)
    assert "Changelog (`CHANGELOG.md`)" in page
    assert all(block.text in page for block in read_blocks(README, "python", "py", "sh", "output"))


def test_the_readme_explains_every_stage_of_its_programs():
    chains = "\n".join(re.findall(r"pc\.chain\((.*)\)", OPENING + TRAIN))
    stages = set(re.findall(r"pc\.(\w+\(.*?\))", chains))
    explained = set(re.findall(r"^\| `(\w+\(.*?\))` \|", TEXT, re.MULTILINE))
    assert stages == explained - {"all_to_all_avg()", "ring_reduce()"}, "they use the reducer that the page recommends"
    assert explained == set(re.findall(r"^    (\w+\(\S*\))  ", pc.__doc__, re.MULTILINE)), "help(pc) has the same"


def test_the_opening_runs_as_a_script(tmp_path):
    (tmp_path / "opening.py").write_text(OPENING)
    assert read_blocks(README, "output")[0].text in run(str(tmp_path / "opening.py"))


def test_the_line_for_the_trainer_is_that_of_the_guide():
    call, imports = re.search(r"`(trainer\..*?)`, after `(.*?)`", TEXT).groups()
    assert f"{imports}\n\n{call}" in (DOCS / "jobs.md").read_text(encoding="utf-8")


def test_the_example_trains_with_the_command_on_the_page(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SETUP + ATTACH)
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
    batches = 4 if "micro_batches" in EDITED[edit] else 1
    local, _ = take_first_step(SETUP + f"(compute_loss(model) / {batches}).backward()\n" * batches)
    mean = torch.stack(gather_objects(local)).mean(0)
    assert (local - mean).abs().max() > 0.3
    assert mean.abs().max() > 2  # so the result shows whether the custom stage has run
    grads, params = take_first_step(EDITED[edit])
    torch.testing.assert_close(grads, mean.clamp(-1, 1) if edit.endswith("stage") else mean, rtol=0, atol=0.08)
    assert torch.equal(*gather_objects(params))


@on_ranks(2)
def test_the_loop_with_accumulation_sends_once_per_step(rank: int, n: int):
    sent = []
    for loop in (CALL, ATTACH):
        with pc.traffic() as traffic:
            take_first_step(SETUP + loop.replace("optimizer)", 'optimizer, replicas="trust")'))
        sent.append(traffic.bytes)
    assert sent[0] == sent[1] > 0


def test_the_rules_on_the_order_of_the_stages_hold():
    generator = torch.Generator().manual_seed(0)
    grads = [torch.randn(4096, generator=generator) for _ in range(4)]
    bucketize, shard, compress, reducer = pc.bucketize(), pc.shard(), pc.compress("sqrt8"), pc.all_to_all_avg()
    custom = pc.stateless(lambda tree: tree)

    def count_bytes(*stages):
        return pc.simulate(pc.chain(*stages), grads, nodes=[0, 0, 1, 1]).bytes[0]

    advised = count_bytes(bucketize, shard, compress, reducer)
    assert count_bytes(bucketize, custom, shard, compress, reducer, custom) == advised
    assert count_bytes(bucketize, shard, compress, reducer, pc.ring_reduce()) == advised + count_bytes(pc.ring_reduce())
    assert count_bytes(bucketize, compress, shard, reducer) < advised  # it also compresses within the nodes
    for stage in (bucketize, custom):
        with pytest.raises(pc.PipelineError, match="cannot run inside shard"):
            count_bytes(shard, stage, reducer)
    for stage in (bucketize, shard, compress):
        with pytest.raises(pc.PipelineError, match="has no reducer after it"):
            count_bytes(reducer, stage)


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
    model = torch.nn.Linear(2, 1)
    names = {
        "pipeline": pc.parse(chain),
        "grads": torch.ones(2),
        "model": model,
        "optimizer": torch.optim.SGD(model.parameters()),
        "ddp": torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1)),
    }
    for call in calls:
        exec(call, vars(pc) | names)
