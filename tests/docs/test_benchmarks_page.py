"""The tables of the manual and the README agree with the committed results."""

from __future__ import annotations

import json
import math
import re
from pathlib import Path
from statistics import mean
from typing import Any

import pytest

import ptcollect as pc
from benchmarks import RESULTS_DIR
from benchmarks.pages.page import PAGES_WITH_TABLES, fill_tables

ROOT = Path(__file__).parents[2]
ROWS: list[dict[str, Any]] = json.loads((ROOT / "benchmarks" / "results" / "recipes.json").read_text(encoding="utf-8"))
LEAF_SIZES = (128 * 16, 192 * 256, 256, 256 * 256, 256, 256 * 128, 128)  # of the byte-level model


@pytest.mark.parametrize("page", PAGES_WITH_TABLES, ids=lambda page: page.name)
def test_generated_tables_match_the_committed_results(page):
    text = page.read_text(encoding="utf-8")
    assert text == fill_tables(text), "run python -m benchmarks page"


def read_sections(page: Path) -> dict[str, str]:
    """Return the text of each section, by its anchor."""
    sections = [section.partition("\n") for section in re.split(r"\n##+ ", page.read_text(encoding="utf-8"))[1:]]
    return {re.sub(r"[^\w-]", "", title.lower().replace(" ", "-")): text for title, _, text in sections}


def test_every_section_of_the_results_names_a_command_and_a_commit():
    sections = {key: text for page in RESULTS_DIR.glob("*.md") for key, text in read_sections(page).items()}
    assert sections
    for anchor, text in sections.items():
        assert re.search(r"\b(python|pytest|make) ", text), anchor
        assert re.search(r"`[0-9a-f]{7,10}`", text), anchor


def test_every_recipe_has_benchmark_results():
    assert {row["call"].partition("(")[0] for row in ROWS} == {*pc.recipes.__all__, "chain", "parse"}


def select_long_runs(call: str) -> list[dict[str, Any]]:
    return [row for row in ROWS if row["call"] == call and row["steps"] == 3000]


def test_sparse_loco_results_have_a_loss_near_diloco_and_the_expected_bytes():
    sparse, dense = select_long_runs("sparse_loco(10)"), select_long_runs("diloco(10)")
    assert len(sparse) == len(dense) == 3
    assert mean(row["loss"] for row in sparse) <= 1.05 * mean(row["loss"] for row in dense)
    # No chunk spans two leaves, and chunks are halved to 2,048 elements here to limit the padding.
    chunks = sum(math.ceil(size / 2048) for size in LEAF_SIZES)
    chunk_bytes = 32 * 10 // 8 + 2  # 32 values of 10 bits with their indices, and a 16-bit scale
    for row in sparse:  # a packet to each of three peers, every ten steps
        assert row["sent"] == pytest.approx(3 * chunks * chunk_bytes / 10)
