"""Tables of the guides agree with the package."""

import re

import ptcollect as pc
from ptcollect.parsing import SHORT_NAMES
from tests.support.pages import DOCS, ROOT


def test_short_names_stand_for_the_listed_stages():
    rows = re.findall(r"^\| `(\w+)` \| `(.+)` \|$", (DOCS / "names.md").read_text(encoding="utf-8"), re.MULTILINE)
    listed = {name: pc.parse(f"chain({stages})") for name, stages in rows}
    assert listed == {name: pc.parse(name) for name in (*SHORT_NAMES, "topk", "randk")}


def test_documented_gossip_steps_to_consensus_match_the_computed_values():
    rows = re.findall(
        r'^\| `"(\w+)"` \|.*\| (\d+) \| (\d+) \|$', (DOCS / "gossip.md").read_text(encoding="utf-8"), re.MULTILINE
    )
    assert rows
    for name, *steps in rows:
        assert [str(pc.rounds_to_consensus(name, n, 1e-9)) for n in (8, 6)] == steps, name


def test_the_listed_environment_variables_are_those_of_the_package():
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "ptcollect").rglob("*.py"))
    listed = re.findall(r"^\| `(PTCOLLECT_\w+)`", (DOCS / "commands.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert set(listed) == set(re.findall(r'"(PTCOLLECT_\w+)"', source))


def test_every_recipe_is_in_the_guide():
    assert set(pc.recipes.__all__) <= set(re.findall(r"\w+", (DOCS / "recipes.md").read_text(encoding="utf-8")))
