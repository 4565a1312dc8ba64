"""Compare the predictions of `plan --backend nccl` with published step times of stock torch on GPUs.

None of the publications used ptcollect, and no constant in `plan` is fitted to their results. Each publication measured
link bandwidth separately from step times. `--compute` is the published step time on one GPU at the same global batch,
divided by the number of GPUs. `--memory-bandwidth` is assumed to be 80 % of the data sheet's value.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.harness.figures import table
from ptcollect.commands.gpu_candidates import STOCK
from ptcollect.commands.plan import plan


class Run(NamedTuple):
    """A published GPU training run: its configuration, and its compute and step times in milliseconds."""

    title: str
    options: dict[str, Any]
    micro_batches: int
    compute: float
    steps: dict[str, float]
    """By the row of `plan`; "dense" stands for plain DDP."""


# Anjaneyalu Thippaiah, https://github.com/AnjaneyaluAJ/llm-pretraining at 673fb22, results/step2_performance/README.md.
# GPT-2 on PCIe, with torch 2.15 unless noted. Times are the tokens of a step over the published tokens per second.
# The rates are those of the all-reduce, and for FSDP2 those of the all-gather.
A10G = {"params": "124.4M", "memory_bandwidth": "480GB/s"}
DDP_2 = A10G | {"world": 2, "inside_bandwidth": "3.65GB/s"}
DDP_4 = A10G | {"world": 4, "inside_bandwidth": "4.95GB/s"}
FSDP_2 = A10G | {"world": 2, "inside_bandwidth": "3.06GB/s", "wrapper": "fsdp"}
FSDP_4 = A10G | {"world": 4, "inside_bandwidth": "4.10GB/s", "wrapper": "fsdp"}

# JesunAhmadUshno, https://github.com/JesunAhmadUshno/distributed-training-lab at dcafee7,
# level-3-deep/results_deep.json. The largest of its three models, on two machines with 1 GbE.
GB10 = {"params": "91.5M", "world": 2, "bandwidth": "117.4MB/s", "latency": "0.4ms", "memory_bandwidth": "218GB/s"}

RUNS = (
    Run("2 A10G, DDP, torch 2.8", DDP_2, 1, 353.3, {"dense": 478.1}),
    Run("2 A10G, DDP", DDP_2, 1, 353.6, {"dense": 500.5, STOCK: 437.1}),
    Run("2 A10G, DDP", DDP_2, 4, 1403.3, {"dense": 1553.8, STOCK: 1493.7}),
    Run("4 A10G, DDP", DDP_4, 2, 701.6, {"dense": 867.7, STOCK: 799.5}),
    Run("2 A10G, FSDP2", FSDP_2, 1, 353.6, {STOCK: 474.6}),
    Run("2 A10G, FSDP2", FSDP_2, 4, 1403.3, {STOCK: 1702.0}),
    Run("4 A10G, FSDP2", FSDP_4, 2, 701.6, {STOCK: 821.6}),
    Run("2 GB10, DDP", GB10, 1, 109.2, {"dense": 3188.7, STOCK: 1641.2}),
    Run("2 GB10, DDP", GB10, 16, 1485.6, {"dense": 4576.1, STOCK: 3030.2}),
)


def predict_steps(run: Run) -> dict[str, float]:
    """Return the step time in milliseconds that `plan` predicts for each method, in the setting of `run`."""
    options = run.options | {"compute": f"{run.compute}ms", "micro_batches": run.micro_batches}
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        file = Path(folder, "rows.json")
        plan(**options, backend="nccl", pipelines=["dense"], json_file=file)
        return {row["name"]: run.compute + 1e3 * row["seconds"] for row in json.loads(file.read_text())}


def format_errors() -> str:
    """Return a Markdown table with a line for each published step."""
    lines = []
    for run in RUNS:
        predicted = predict_steps(run)
        for name, published in run.steps.items():
            times = f"{published:,.0f}", f"{predicted[name]:,.0f}", f"{100 * (predicted[name] / published - 1):+.1f} %"
            lines.append([run.title, name, str(run.micro_batches), *times])
    return table(["Setting", "Row of `plan`", "Micro-batches", "Published, ms", "`plan`, ms", "Error"], lines, left=2)


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    print(format_errors())
