"""Tables of the guides agree with the package."""

import re

import ptcollect as pc
from tests.support.pages import DOCS


def test_steps_to_consensus():
    rows = re.findall(r'^\| `"(\w+)"` \|.*\| (\d+) \| (\d+) \|$', (DOCS / "gossip.md").read_text(), re.MULTILINE)
    assert rows
    for name, *steps in rows:
        assert [str(pc.rounds_to_consensus(name, n, 1e-9)) for n in (8, 6)] == steps, name


def test_every_recipe_is_in_the_guide():
    assert set(pc.recipes.__all__) <= set(re.findall(r"\w+", (DOCS / "recipes.md").read_text()))
