"""Update the tables and charts of docs/benchmarks.md from benchmarks/results/; measures nothing.

A generated table stands between `<!-- table: NAME -->` and `<!-- end -->`, with NAME a key of `TABLES`. The text
around it, including the commit, is edited directly.
"""

from __future__ import annotations

import argparse
import re

from benchmarks import RESULTS_DIR, ROOT
from benchmarks.convergence.time_to_loss import ours
from benchmarks.pages.charts import draw_bars
from benchmarks.pages.tables import LINKS, TABLES, estimate_seconds

PAGE = ROOT / "docs" / "benchmarks.md"
MARKED_TABLE = re.compile(r"(<!-- table: (\w+) -->).*?(<!-- end -->)", re.DOTALL)


def fill_tables(text: str) -> str:
    return MARKED_TABLE.sub(lambda match: f"{match[1]}\n\n{TABLES[match[2]]()}\n\n{match[3]}", text)


def update_tables() -> None:
    for path in (PAGE, *RESULTS_DIR.glob("*.md")):
        path.write_text(fill_tables(path.read_text()))


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    update_tables()
    panels = {f"Estimated time: {title}": estimate_seconds(link) for link, title in LINKS.items()}
    draw_bars(panels, "s", ours, PAGE.parent / "images" / "time_to_loss.svg")
