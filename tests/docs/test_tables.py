"""Tables of the guides agree with the package."""

import re

import pytest
import torch

import ptcollect as pc
from ptcollect.parsing import SHORT_NAMES
from tests.support.pages import DOCS, ROOT


def test_short_names_stand_for_the_listed_stages():
    page = (DOCS / "concepts.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| `(\w+)` \| `(.+)` \|$", page, re.MULTILINE)
    listed = {name: pc.parse(f"chain({stages})") for name, stages in rows}
    assert listed == {name: pc.parse(name) for name in (*SHORT_NAMES, "topk", "randk")}


def test_documented_gossip_steps_to_consensus_match_the_computed_values():
    rows = re.findall(
        r'^\| `"(\w+)"` \|.*\| (\d+) \| (\d+) \|$', (DOCS / "local_sgd.md").read_text(encoding="utf-8"), re.MULTILINE
    )
    assert rows
    for name, *steps in rows:
        assert [str(pc.rounds_to_consensus(name, n, 1e-9)) for n in (8, 6)] == steps, name


def test_documented_errors_of_the_reducers_match_a_simulation():
    page = (DOCS / "benchmarks.md").read_text(encoding="utf-8")
    rows = re.findall(r'^\| `"(\w+)"` \| (\d+) \| (\d+) % \| (\d+) % \|$', page, re.MULTILINE)
    assert rows
    for codec, ranks, *percentages in rows:
        grads = torch.randn(int(ranks), 16384, generator=torch.Generator().manual_seed(0))
        for reducer, percentage in zip((pc.ring_reduce(), pc.all_to_all_avg()), percentages, strict=True):
            result = pc.simulate(pc.chain(pc.compress(codec), reducer), list(grads)).trees[0]
            error = (result - grads.mean(0)).norm() / grads.mean(0).norm()
            assert 100 * error.item() == pytest.approx(int(percentage), abs=0.6)


def test_the_listed_environment_variables_are_those_of_the_package():
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "ptcollect").rglob("*.py"))
    page = (DOCS / "troubleshooting.md").read_text(encoding="utf-8")
    listed = re.findall(r"^\| `(PTCOLLECT_\w+)`", page, re.MULTILINE)
    assert set(listed) == set(re.findall(r'"(PTCOLLECT_\w+)"', source))


def test_every_recipe_is_in_the_guide():
    pages = ((DOCS / name).read_text(encoding="utf-8") for name in ("compression.md", "local_sgd.md"))
    sections = "".join(page.partition("\n## Recipes")[2].partition("\n#")[0] for page in pages)
    assert set(pc.recipes.__all__) <= set(re.findall(r"\w+", sections))
