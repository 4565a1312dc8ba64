"""The chart of step time against link speed."""

from __future__ import annotations

from pathlib import Path
from statistics import median
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure

from benchmarks.harness.hooks import read_results
from benchmarks.pages.names import HEADLINE_CONTENDERS, LINK_TITLES, name_contender
from benchmarks.sync.link_speed import LINKS, ONE_RANK

STYLE: dict[Any, Any] = {"svg.hashsalt": "ptcollect", "svg.fonttype": "none", "font.size": 10}
LINES = {
    "ddp": ("#212121", "o", "--"),
    "fp16": ("#616161", "s", "--"),
    "stock_bf16": ("#8d6e63", "D", "--"),
    "sqrt8": ("#3f51b5", "s", "-"),
    "sqrt5": ("#cc3399", "v", "-"),
    ONE_RANK: ("#2e7d32", "x", ":"),
}
"""Color, marker and line style by contender."""
SPACING = 0.03
"""The horizontal offset between contenders, which keeps their error bars apart."""


def draw_step_times(path: Path) -> None:
    """Draw the results of `link_speed`. The same results give the same SVG file."""
    results, titles = read_results("link_speed"), [LINK_TITLES[link] for link in LINKS]
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(8.5, 4), layout="constrained")
        axes = figure.subplots()
        for index, hook in enumerate(HEADLINE_CONTENDERS):
            samples = [results[link]["seconds"][hook] for link in LINKS]
            seconds = [median(each) for each in samples]
            ranges = [(median(each) - min(each), max(each) - median(each)) for each in samples]
            color, marker, dashes = LINES[hook]
            places = [place + SPACING * (index - len(HEADLINE_CONTENDERS) // 2) for place in range(len(titles))]
            label = name_contender(hook).strip("`")
            axes.plot(places[0], seconds[0], color=color, marker=marker)  # loopback is measured in a run of its own
            axes.plot(places[1:], seconds[1:], dashes, color=color, marker=marker, label=label)
            axes.errorbar(places, seconds, list(zip(*ranges, strict=True)), fmt="none", color=color, linewidth=1)
        axes.set_xticks(range(len(titles)), titles)
        axes.set_title("Fine-tuning distilgpt2 on 2 CPU ranks: median and range; lower is better", loc="left")
        axes.set(xlabel="Link between the ranks", ylabel="Seconds per step (log scale)", yscale="log")
        axes.yaxis.set_major_locator(mpl.ticker.LogLocator(subs=(1, 1.5, 2, 3, 5, 7)))
        axes.yaxis.set_major_formatter("{x:g}")
        axes.minorticks_off()
        axes.grid(axis="y", color="#eeeeee")
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False, loc="upper left", handlelength=3)
        figure.savefig(path, metadata={"Date": None})
