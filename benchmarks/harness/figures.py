"""Benchmark results: rows of samples with their theoretical limits, ratios, formatting, and machine details."""

from __future__ import annotations

import os
import platform
import re
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import datetime, timezone
from importlib.metadata import version
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from benchmarks import ROOT


@dataclass(frozen=True)
class Row:
    """One row of benchmark results: the repeated measurements of one method in one scenario.

    Rows with the same scenario, link, world size and tree size were measured interleaved, in one run.
    """

    scenario: str
    link: str
    """The rate in tc's notation, ``loopback``, or empty if nothing is sent."""
    world: int
    """The world size; 1 if nothing is sent."""
    size: int
    """Bytes of the tree; 0 where there is none."""
    key: str
    title: str
    unit: str
    """``s``, ``B``, ``copies`` or ``steps``."""
    samples: list[float]
    baseline: str = ""
    """The key of the row that is the denominator of ratios."""
    limit: float | None = None
    """The best possible value, in `unit`."""
    limit_is: str = ""
    note: str = ""

    @property
    def median(self) -> float:
        """The median of the samples."""
        return median(self.samples)

    @property
    def group(self) -> tuple[str, str, int, int]:
        """The key that comparable rows share: scenario, link, world size and tree size."""
        return (self.scenario, self.link, self.world, self.size)

    @property
    def reached(self) -> float | None:
        """The efficiency of the median relative to the theoretical limit, where 1 is optimal; None without a limit."""
        if self.limit is None:
            return None
        return self.median / self.limit if self.unit == "steps" else self.limit / self.median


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


@dataclass(frozen=True)
class Results:
    """The results of one benchmark run, with a description of the machine."""

    machine: Mapping[str, Any]
    rows: list[Row]
    skipped: list[str] = field(default_factory=list)
    """What was not measured, and why."""

    def find(self, scenario: str, link: str, world: int, size: int, key: str) -> Row | None:
        """Return the first row that matches the arguments, or None; a `size` of 0 matches any size."""
        for row in self.rows:
            if (row.scenario, row.link, row.world, row.key) == (scenario, link, world, key) and size in (0, row.size):
                return row
        return None

    def groups(self) -> dict[tuple[str, str, int, int], list[Row]]:
        """Return the rows grouped by `Row.group`, in the order in which they were measured."""
        rows_by_group: dict[tuple[str, str, int, int], list[Row]] = {}
        for row in self.rows:
            rows_by_group.setdefault(row.group, []).append(row)
        return rows_by_group

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict for `from_json`, with samples rounded to six significant digits."""
        rows = [{**asdict(row), "samples": [float(f"{x:.6g}") for x in row.samples]} for row in self.rows]
        return {"machine": dict(self.machine), "rows": rows, "skipped": self.skipped}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Results:
        """Rebuild the results from the output of `as_json`."""
        return cls(data["machine"], [Row(**row) for row in data["rows"]], data["skipped"])


# Formatting ---------------------------------------------------------------------------------------------------------


def in_unit(value: float, unit: str) -> str:
    """Format `value` with about three significant digits and a suitable unit."""
    if unit == "s":
        scale, name = next(((s, n) for s, n in ((1.0, "s"), (1e-3, "ms")) if value >= s), (1e-6, "us"))
        return f"{_format_three_digits(value / scale)} {name}"
    if unit == "B":
        return byte_size(round(value))
    return _format_three_digits(value) if unit == "copies" else f"{value:g} {unit}"


def byte_size(size: int) -> str:
    """Format a byte count in KiB or MiB if it is an exact multiple, and otherwise in decimal units."""
    for scale, name in ((2**20, "MiB"), (2**10, "KiB")):
        if scale <= size < 1024 * scale and size % scale == 0:
            return f"{size // scale} {name}"
    for scale, name in ((1e6, "MB"), (1e3, "KB")):
        if size >= scale:
            return f"{size / scale:.1f} {name}"
    return f"{size} B"


def _format_three_digits(value: float) -> str:
    return f"{value:.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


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
        "cpu": _read_cpu_name(),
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


def _read_cpu_name() -> str:
    match = re.search(r"model name\s*:\s*(.+)", Path("/proc/cpuinfo").read_text())
    return match[1].strip() if match else platform.processor()


def _read_revision() -> str:
    # Shaped links run as root, which may not own the repository.
    git = ["git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT)]
    revision = subprocess.run([*git, "rev-parse", "--short=10", "HEAD"], capture_output=True, text=True, check=False)
    outputs = [":!benchmarks/results", ":!docs", ":!README.md"]  # an earlier benchmark may have written them
    changed = subprocess.run(
        [*git, "status", "--porcelain", "--untracked-files=no", *outputs], capture_output=True, text=True, check=False
    )
    return (revision.stdout.strip() or "unknown") + (" with changes" if changed.stdout.strip() else "")
