"""Bar charts for the documentation."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure
from matplotlib.patches import Patch

STYLE = {"svg.hashsalt": "ptcollect", "svg.fonttype": "none", "font.size": 9}
OURS, OTHERS = "#3f51b5", "#b0b4bc"


def draw_bars(panels: Mapping[str, Mapping[str, float]], unit: str, is_ours: Callable[[str], bool], path: Path) -> None:
    """Draw one panel of sorted, labeled bars per title. The same values give the same SVG file."""
    with mpl.rc_context(STYLE):
        figure = Figure(
            figsize=(7, 0.3 + sum(0.4 + 0.19 * len(bars) for bars in panels.values())), layout="constrained"
        )
        for axes, (title, values) in zip(figure.subplots(len(panels), squeeze=False).flat, panels.items(), strict=True):
            names = sorted(values, key=values.__getitem__, reverse=True)
            colors = [OURS if is_ours(name) else OTHERS for name in names]
            bars = axes.barh(names, [values[name] for name in names], color=colors)
            axes.bar_label(bars, fmt=f"{{:,.0f}} {unit}", padding=3)
            axes.set_title(title, loc="left", fontweight="bold")
            axes.set(xticks=[], xmargin=0.12)
            axes.spines[["top", "right", "bottom"]].set_visible(False)
        legend = [Patch(color=OURS, label="ptcollect"), Patch(color=OTHERS, label="without ptcollect")]
        figure.legend(handles=legend, loc="outside lower center", ncols=2, frameon=False)
        figure.savefig(path, metadata={"Date": None})
