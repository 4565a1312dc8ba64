"""Predict the README's programs on two nodes of four PCIe GPUs, relative to stock torch in bf16, and compare `plan`.

No GPU has run this. Steps are simulated as in `predicted_steps`, on the slow host. It needs Linux and a C++ compiler.
The exit code is 1 if the hook misses its bound with either reducer, or if `plan` differs by more than 10 %.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import torch

from benchmarks.cluster.bounds import Bound
from benchmarks.cluster.device_bounds import README_CHAIN, README_PCIE_STEP
from benchmarks.cluster.device_cost import record_with_calls
from benchmarks.cluster.forking import run_forked
from benchmarks.cluster.predicted_steps import Setting, plan_setting
from benchmarks.cluster.recorded_training import ALONE, STOCK_BF16, Case
from benchmarks.cluster.timeline import MACHINES, predict_step
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result

MACHINE, NODES, NODE_SIZE = "4090/25", 2, 4
MAX_PLAN_ERROR = 0.1
CHAIN, RING = README_CHAIN.format("all_to_all_avg"), README_CHAIN.format("ring_reduce")
PROGRAMS = {
    "Hook": ("readme", CHAIN),
    "Hook, ring": ("readme", RING),
    "Hook, custom stage": ("readme", f"{CHAIN} clamped"),
    "Loop": ("loop", CHAIN),
    "Loop, custom stage": ("loop", f"{CHAIN} clamped"),
    "`attach(pipeline)`, plain module": ("plain", CHAIN),
    '`attach("sqrt8")`, plain module': ("plain", "sqrt8"),
    '`attach("sqrt8")`, DDP': ("attach", "sqrt8"),
    '`attach("sqrt8")`, FSDP2': ("fsdp", "sqrt8"),
}
"""The wrapper and the line of each program; see `Case`."""
PLANNED = ("Hook", "Hook, ring", '`attach("sqrt8")`, DDP', '`attach("sqrt8")`, FSDP2')
"""The programs that `plan` describes. It assumes DDP or FSDP2, and cannot read a custom stage from its command line."""


class Job(NamedTuple):
    model: str
    tokens: int
    param_dtype: torch.dtype = torch.float32


JOBS = {
    "Llama 1B": Job("llama1b", 8192),
    "2,048 tokens": Job("llama1b", 2048),
    "bf16 parameters": Job("llama1b", 8192, torch.bfloat16),
    "GPT-2": Job("gpt2", 16384),
}


def predict_program(job: Job, program: str) -> dict[str, float]:
    """Return the step of `program` over that of the stock setting, by the simulation and, if it can, by `plan`."""
    wrapper, line = PROGRAMS[program]
    stock = Case(job.model, "fsdp" if wrapper == "fsdp" else "readme", STOCK_BF16, NODES, NODE_SIZE, job.param_dtype)

    def predict_seconds(case: Case) -> float:
        return predict_step(record_with_calls(case), MACHINES[MACHINE], job.tokens, counts_host=True)

    ratios = {"simulated": predict_seconds(stock._replace(wrapper=wrapper, line=line)) / predict_seconds(stock)}
    if program in PLANNED:
        # On PCIe nodes, the step of one node under FSDP2 includes traffic, so the computation is that of one GPU.
        compute = predict_seconds(stock._replace(wrapper="readme", line=ALONE))
        setting = Setting(program, stock._replace(wrapper="fsdp" if wrapper == "fsdp" else "ddp"), MACHINE, (line,))
        seconds = run_forked(program, partial(plan_setting, setting, compute))["planned_seconds"]
        ratios["planned"] = seconds[line] / seconds[STOCK_BF16]
    return ratios


def format_rows(rows: dict[str, dict[str, dict[str, float]]]) -> str:
    def format_cell(ratios: dict[str, float]) -> str:
        return f"{ratios['simulated']:.2f}" + (f" ({ratios['planned']:.2f})" if "planned" in ratios else "")

    lines = [[program, *map(format_cell, cells.values())] for program, cells in rows.items()]
    return table(["Predicted step over stock (by `plan`)", *JOBS], lines)


def list_bounds(rows: dict[str, dict[str, dict[str, float]]]) -> Iterator[Bound]:
    for program in ("Hook", "Hook, ring"):
        yield Bound(f"{program}, Llama 1B: predicted step", rows[program]["Llama 1B"]["simulated"], README_PCIE_STEP)
    for program in PLANNED:
        error = max(abs(ratios["planned"] / ratios["simulated"] - 1) for ratios in rows[program].values())
        yield Bound(f"{program}: largest error of plan's ratio", error, MAX_PLAN_ERROR)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--save", action="store_true", help="update results/pcie_nodes.json")
    args = parser.parse_args()
    rows: dict[str, Any] = {
        program: {title: predict_program(job, program) for title, job in JOBS.items()} for program in PROGRAMS
    }
    bounds = list(list_bounds(rows))
    print("Predictions; no GPU was measured.", format_rows(rows), "", *bounds, sep="\n")
    if args.save:
        save_result("pcie_nodes", "steps", {"rows": rows})
    return int(not all(bound.is_met for bound in bounds))
