"""Predicted step times on GPU clusters, beside the stock bf16 setting and `plan`. Needs Linux and a C++ compiler.

No GPU has run this. The real `attach`, DDP and FSDP2 run on the recording device, and `timeline.py` turns its journal
into times, from published hardware figures. `plan` gets the same figures, and the predicted compute time.

The exit code is 1 if int8 takes more than 0.9 of the stock step for Llama 8B on A100s, or for Llama 1B on 4090s.
"""

from __future__ import annotations

import argparse
import functools
from typing import Any, NamedTuple

import ptcollect as pc
from benchmarks import ROOT
from benchmarks.cluster.bounds import Bound
from benchmarks.cluster.device_counts import count_parameters
from benchmarks.cluster.null_device import compile_device
from benchmarks.cluster.recorded_training import ALONE, STOCK_BF16, Case, record_training
from benchmarks.cluster.timeline import COLLECTIVE_SECONDS, MACHINES, TOKENS, predict_step
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result
from ptcollect.commands.gpu_advice import MARGIN, choose_winner
from ptcollect.commands.gpu_candidates import compare_on_gpus

LINES = ("dense", "bf16", "int8")


class Setting(NamedTuple):
    title: str
    model: str
    wrapper: str
    machine: str
    nodes: int = 8
    max_ratio: float | None = None
    """The bound on int8's step time over the stock setting's."""


SETTINGS = (
    Setting("Llama 8B, HSDP, A100", "llama8b", "hsdp", "A100", max_ratio=0.9),
    Setting("Llama 8B, HSDP, H100", "llama8b", "hsdp", "H100"),
    Setting("Llama 1B, DDP, A100", "llama1b", "ddp", "A100"),
    Setting("Llama 1B, DDP, H100", "llama1b", "ddp", "H100"),
    Setting("Llama 1B, DDP, 4090", "llama1b", "ddp", "4090/25", nodes=2, max_ratio=0.9),
    Setting("GPT-2, DDP, A100", "gpt2", "ddp", "A100"),
    Setting("GPT-2, DDP, H100", "gpt2", "ddp", "H100"),
)

_record_once = functools.cache(record_training)


def predict_setting(setting: Setting, *, counts_host: bool) -> dict[str, Any]:
    """Return the timeline's seconds of each line, and what `plan` says of them."""
    library, machine, seconds = compile_device(ROOT / "build", records=True), MACHINES[setting.machine], {}
    for line in (ALONE, STOCK_BF16, *LINES):
        journal = _record_once(library, Case(setting.model, setting.wrapper, line, setting.nodes, machine.node_size))
        seconds[line] = predict_step(journal, machine, TOKENS[setting.model], counts_host=counts_host)
    return {"title": setting.title, "seconds": seconds, **plan_setting(setting, seconds[ALONE])}


def plan_setting(setting: Setting, compute: float) -> dict[str, Any]:
    """Return the step times and the advice of `plan --backend nccl`."""
    machine = MACHINES[setting.machine]
    inside, between = pc.Link(machine.within, COLLECTIVE_SECONDS), pc.Link(machine.uplink, machine.hop)
    rows = compare_on_gpus(
        [(line, pc.parse(line)) for line in LINES],
        count_parameters(setting.model),
        world=setting.nodes * machine.node_size,
        link=pc.two_level(inside, between, machine.node_size),
        compute=compute,
        memory_bandwidth=machine.memory,
        wrapper=setting.wrapper,
    )
    seconds = {row.name: compute + row.seconds for row in rows}
    return {"planned_seconds": seconds, "advice": choose_winner(rows, compute).name}


def find_winner(seconds: dict[str, float]) -> str:
    """Return the fastest of `LINES` if it beats the stock setting by the margin of `plan`, else that setting."""
    fastest = min(LINES, key=seconds.__getitem__)
    return fastest if seconds[fastest] < (1 - MARGIN) * seconds[STOCK_BF16] else STOCK_BF16


def format_steps(rows: list[dict[str, Any]]) -> str:
    header = ["Predicted step, ms", "Compute alone", "Stock bf16", *(f'`"{line}"`' for line in LINES), "int8 / stock"]
    lines = []
    for row in rows:
        seconds = row["seconds"]
        times = [f"{1000 * seconds[line]:,.0f}" for line in (ALONE, STOCK_BF16, *LINES)]
        lines.append([row["title"], *times, f"{seconds['int8'] / seconds[STOCK_BF16]:.2f}"])
    return table(header, lines)


def format_plans(rows: list[dict[str, Any]]) -> str:
    header = ["Setting", "Simulated winner", "Advice of `plan`", "Stock bf16", *(f'`"{line}"`' for line in LINES)]
    lines = []
    for row in rows:
        errors = [row["planned_seconds"][line] / row["seconds"][line] - 1 for line in (STOCK_BF16, *LINES)]
        cells = [f"{round(100 * error):+} %" for error in errors]
        lines.append([row["title"], find_winner(row["seconds"]), row["advice"], *cells])
    return table(header, lines, left=3)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--save", action="store_true", help="update results/predicted_steps.json")
    output.add_argument("--host", action="store_true", help="also count this machine's CPU time for the launches")
    args = parser.parse_args()
    rows, bounds = [predict_setting(setting, counts_host=args.host) for setting in SETTINGS], []
    for setting, row in zip(SETTINGS, rows, strict=True):
        if setting.max_ratio is not None:
            ratio = row["seconds"]["int8"] / row["seconds"][STOCK_BF16]
            bounds.append(Bound(f"{setting.title}: predicted step of int8 / stock bf16", ratio, setting.max_ratio))
    print("Predictions; no GPU was measured.", format_steps(rows), sep="\n")
    print("\nThe error of `plan`, relative to those:", format_plans(rows), "", *bounds, sep="\n")
    if args.save:
        save_result("predicted_steps", "steps", {"rows": rows, "bounds": [bound._asdict() for bound in bounds]})
    return int(not all(bound.is_met for bound in bounds))
