"""docs/recipes.md is what benchmarks/recipes.py makes of its results, and they say what the page promises."""

from __future__ import annotations

import json
from pathlib import Path
from statistics import mean
from typing import Any

import pytest

import ptcollect as pc
from benchmarks.pages.recipe_page import page, picture

ROOT = Path(__file__).parents[2]
ROWS: list[dict[str, Any]] = json.loads((ROOT / "benchmarks" / "results" / "recipes.json").read_text())
FLOAT32 = 4 * 150_144  # bytes of the model


def test_the_page_is_made_from_the_results():
    assert (ROOT / "docs" / "recipes.md").read_text() == page(ROWS), "run python -m benchmarks recipes --page"


def test_the_picture_has_every_point():
    names = [row["call"].partition("(")[0] for row in ROWS if row["ranks"] > 1]
    for text in ((ROOT / "docs/images/recipes.svg").read_text(), picture(ROWS)):
        assert not [name for name in names if name != "chain" and f">{name}<" not in text]


def test_every_recipe_is_in_the_table():
    assert {row["call"].partition("(")[0] for row in ROWS} == {*pc.recipes.__all__, "chain"}


def long(call: str) -> list[dict[str, Any]]:
    return [row for row in ROWS if row["call"] == call and row["steps"] == 3000]


def test_sparse_loco_is_near_diloco_with_a_199th_of_the_bytes_of_float32():
    sparse, dense = long("sparse_loco(10)"), long("diloco(10)")
    assert len(sparse) == len(dense) == 3
    assert mean(row["loss"] for row in sparse) <= 1.05 * mean(row["loss"] for row in dense)
    for row in sparse:  # a packet to each of three peers, every ten steps
        assert 3 * FLOAT32 / (10 * row["sent"]) == pytest.approx(199.7, abs=0.1)
