"""Update the tables and the chart of the README, the manual and results/*.md from results/; measures nothing.

A generated table stands between `<!-- table: NAME -->` and `<!-- end -->`, with NAME a key of `TABLES` or `SUMMARIES`.
The text around it is edited directly.
"""

from __future__ import annotations

import argparse
import re

from benchmarks import RESULTS_DIR, ROOT
from benchmarks.pages.charts import draw_step_times
from benchmarks.pages.summaries import SUMMARIES
from benchmarks.pages.tables import TABLES

DOCS = ROOT / "docs"
PAGES_WITH_TABLES = (
    ROOT / "README.md",
    DOCS / "benchmarks.md",
    DOCS / "compression.md",
    DOCS / "design.md",
    *sorted(RESULTS_DIR.glob("*.md")),
)
MARKED_TABLE = re.compile(r"(<!-- table: (\w+) -->).*?(<!-- end -->)", re.DOTALL)


def fill_tables(text: str) -> str:
    return MARKED_TABLE.sub(lambda match: f"{match[1]}\n\n{(TABLES | SUMMARIES)[match[2]]()}\n\n{match[3]}", text)


def update_tables() -> None:
    for path in PAGES_WITH_TABLES:
        path.write_text(fill_tables(path.read_text("utf-8")), "utf-8")


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    update_tables()
    draw_step_times(DOCS / "images" / "link_speed.svg")
