"""The chart of `logged_waits`: the duration of each step, beside the wait that was logged for it."""

from __future__ import annotations

from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from benchmarks.metrics.logged_run import WARMUP, Run
from benchmarks.pages.charts import LINES, STYLE
from benchmarks.pages.names import LINK_TITLES

PANELS = {"seconds": "Step time", "seconds_exposed": "ptcollect/seconds_exposed_per_step"}
RUN_LINES = {"off": LINES["ddp"], "bf16": ("#e69f00", "D"), "sqrt8": LINES["sqrt8"]}


def draw_runs(runs: dict[str, Run], link: str, path: Path) -> None:
    """Draw both panels on one scale, so that the gaps between the runs can be compared."""
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(8.5, 3.2), layout="constrained")
        panels = figure.subplots(1, len(PANELS), sharey=True)
        for axes, (name, title) in zip(panels, PANELS.items(), strict=True):
            for setting, run in runs.items():
                (color, marker), values = RUN_LINES[setting], run.get(name, [])
                dashes, label = ("--", '"off" (plain DDP)') if setting == "off" else ("-", f'"{setting}"')
                steps = range(WARMUP + 1, WARMUP + 1 + len(values))
                axes.plot(steps, values, dashes, color=color, marker=marker, markersize=4, label=label)
            axes.set_title(title, loc="left", fontsize="medium")
            axes.set_xlabel("Step")
            axes.xaxis.set_major_locator(MaxNLocator(integer=True))
            axes.grid(axis="y", color="#eeeeee")
            axes.spines[["top", "right"]].set_visible(False)
        panels[0].set(ylabel="Seconds", ylim=(0, None))
        figure.suptitle(f"Fine-tuning distilgpt2 on 2 CPU nodes at {LINK_TITLES.get(link, link)}", x=0.01, ha="left")
        figure.legend(handles=list(panels[0].lines), frameon=False, loc="outside right center", handlelength=3)
        figure.savefig(path, metadata={"Date": None})
