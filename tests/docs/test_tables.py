"""Tables of the guides agree with the package."""

import re

import ptcollect as pc
from ptcollect.parsing import SHORT_NAMES
from tests.support.pages import DOCS


def test_short_names_stand_for_the_listed_stages():
    rows = re.findall(r"^\| `(\w+)` \| `(.+)` \|$", (DOCS / "names.md").read_text(encoding="utf-8"), re.MULTILINE)
    listed = {name: pc.parse(f"chain({stages})") for name, stages in rows}
    assert listed == {name: pc.parse(name) for name in (*SHORT_NAMES, "topk", "randk")}


def test_steps_to_consensus():
    rows = re.findall(
        r'^\| `"(\w+)"` \|.*\| (\d+) \| (\d+) \|$', (DOCS / "gossip.md").read_text(encoding="utf-8"), re.MULTILINE
    )
    assert rows
    for name, *steps in rows:
        assert [str(pc.rounds_to_consensus(name, n, 1e-9)) for n in (8, 6)] == steps, name


def test_every_recipe_is_in_the_guide():
    assert set(pc.recipes.__all__) <= set(re.findall(r"\w+", (DOCS / "recipes.md").read_text(encoding="utf-8")))
