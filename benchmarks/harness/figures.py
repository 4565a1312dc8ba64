"""Ratios of samples, Markdown tables, and the details of the machine that every result records."""

from __future__ import annotations

import os
import platform
import re
import subprocess
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timezone
from importlib.metadata import version
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from benchmarks import ROOT


@dataclass(frozen=True)
class Ratio:
    """The median and spread of the ratios of paired samples. Pairing cancels noise that slows a whole repetition."""

    median: float
    low: float
    high: float
    """Quartiles; the range where there are fewer than four samples."""

    def __str__(self) -> str:
        return f"{self.median:.2f} ({self.low:.2f}-{self.high:.2f})"


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> Ratio:
    """Return the median and spread of the ratios ``ours[i] / theirs[i]``."""
    values = [a / b for a, b in zip(ours, theirs, strict=True)]
    if len(values) < 4:
        return Ratio(median(values), min(values), max(values))
    low, _, high = quantiles(values, n=4, method="inclusive")
    return Ratio(median(values), low, high)


# Formatting ---------------------------------------------------------------------------------------------------------


def table(header: Sequence[str], lines: Iterable[Sequence[str]], left: int = 1) -> str:
    """An aligned Markdown table whose first `left` columns are text."""
    cells = [list(header), *map(list, lines)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    aligned = [
        [cell.ljust(w) if i < left else cell.rjust(w) for i, (cell, w) in enumerate(zip(line, widths, strict=True))]
        for line in cells
    ]
    rule = [":" + "-" * (w - 1) if i < left else "-" * (w - 1) + ":" for i, w in enumerate(widths)]
    return "\n".join(f"| {' | '.join(line)} |" for line in [aligned[0], rule, *aligned[1:]])


# Machine details ----------------------------------------------------------------------------------------------------


def machine(tcp: str) -> dict[str, Any]:
    """Return a description of the hardware, software versions, date and git revision."""
    system = Path("/proc/sys/net/ipv4/tcp_congestion_control")
    default_tcp = system.read_text().strip() if system.exists() else "unknown"
    return {
        "cpu": read_cpu_name(),
        "cores": os.cpu_count(),
        "load_before": round(os.getloadavg()[0], 2),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "torch": version("torch"),
        "tcp_loopback": default_tcp,
        "tcp_shaped": default_tcp if tcp == "machine" else tcp,
        "date": datetime.now(timezone.utc).strftime("%Y-%m-%d %H:%M UTC"),
        "revision": _read_revision(),
    }


def read_cpu_name() -> str:
    """Return the CPU's name with its family and model, because a virtual machine's name may omit the generation."""
    fields = dict(re.findall(r"(?m)^(model name|cpu family|model)\s*: (.+)", Path("/proc/cpuinfo").read_text()))
    name = fields.get("model name", platform.processor()).strip()
    return f"{name} (family {fields['cpu family']}, model {fields['model']})" if "cpu family" in fields else name


def _read_revision() -> str:
    # Shaped links run as root, which may not own the repository.
    git = ["git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT)]
    revision = subprocess.run([*git, "rev-parse", "--short=10", "HEAD"], capture_output=True, text=True, check=False)
    outputs = [":!benchmarks/results", ":!docs", ":!README.md"]  # an earlier benchmark may have written them
    changed = subprocess.run(
        [*git, "status", "--porcelain", "--untracked-files=no", *outputs], capture_output=True, text=True, check=False
    )
    return (revision.stdout.strip() or "unknown") + (" with changes" if changed.stdout.strip() else "")
