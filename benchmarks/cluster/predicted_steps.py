"""Predict step times on GPU clusters for ptcollect's pipelines and stock torch in bf16. Needs Linux and a C++ compiler.

No GPU has run this. The real `attach`, DDP and FSDP2 run on a mock GPU that traces their operations. `timeline.py`
converts the trace into times, using published hardware figures. For comparison, the `plan` command gets the same
figures and the predicted compute time. The host's time comes from counted calls, as in `host_time`, so the results
repeat exactly.

The exit code is 1 if an 8-bit pipeline takes more than 0.9 of the stock step time for Llama 8B under HSDP on A100s, or
for Llama 1B on 4090s.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import torch

import ptcollect as pc
from benchmarks.cluster.bounds import Bound
from benchmarks.cluster.device_cost import record_with_calls
from benchmarks.cluster.device_counts import count_parameters
from benchmarks.cluster.forking import run_forked
from benchmarks.cluster.recorded_training import ALONE, STOCK_BF16, Case
from benchmarks.cluster.timeline import COLLECTIVE_SECONDS, MACHINES, TOKENS, predict_on_hosts, predict_step
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result
from ptcollect.commands.advice import Choice, choose
from ptcollect.commands.arguments import read_codec
from ptcollect.commands.gpu_candidates import compare_on_gpus

EIGHT_BITS = ("int8", "sqrt8")
LINES = ("dense", "bf16", *EIGHT_BITS)
NARROW = ("sqrt5", "sqrt4")
SIMULATED = (*LINES, *NARROW)
SIMULATIONS = ("seconds", "seconds_with_fast_host", "seconds_with_host")
"""The keys of a row's step times: without a host, on the fast one and on the slow one."""


class Setting(NamedTuple):
    title: str
    case: Case
    machine: str = "A100"
    lines: tuple[str, ...] = EIGHT_BITS
    """The pipelines that are compared with `plan`. Every setting also simulates those in `NARROW`."""
    max_ratio: float | None = None
    """The bound on the step time of `EIGHT_BITS` over the stock setting's."""


HSDP = Case("llama8b", "hsdp", STOCK_BF16)
FSDP = Case("llama8b", "fsdp", STOCK_BF16)
DDP = Case("llama1b", "ddp", STOCK_BF16)
GPT2 = Case("gpt2", "ddp", STOCK_BF16)
SETTINGS = (
    Setting("Llama 8B, HSDP, A100", HSDP, lines=LINES, max_ratio=0.9),
    Setting("Llama 8B, HSDP, A100, bf16 parameters", HSDP._replace(param_dtype=torch.bfloat16)),
    Setting("Llama 8B, HSDP, A100, 2 nodes", HSDP._replace(nodes=2)),
    Setting("Llama 8B, HSDP, A100, 25 Gbit/s", HSDP, "A100/25", LINES),
    Setting("Llama 8B, HSDP, H100", HSDP, "H100", LINES),
    Setting("Llama 8B, FSDP2, A100", FSDP),
    Setting('Llama 8B, FSDP2, A100, `weights="sqrt8"`', FSDP._replace(weights="sqrt8")),
    Setting("Llama 8B, FSDP2, H100", FSDP, "H100"),
    Setting("Llama 1B, DDP, A100", DDP, lines=LINES),
    Setting("Llama 1B, DDP, A100, bf16 parameters", DDP._replace(param_dtype=torch.bfloat16)),
    Setting("Llama 1B, DDP, A100, 2 nodes", DDP._replace(nodes=2)),
    Setting("Llama 1B, DDP, A100, 4 micro-batches", DDP._replace(micro_batches=4)),
    Setting("Llama 1B, DDP, A100, 25 Gbit/s", DDP, "A100/25", LINES),
    Setting("Llama 1B, DDP, H100", DDP, "H100", LINES),
    Setting("Llama 1B, DDP, 4090", DDP._replace(nodes=2, node_size=4), "4090/25", LINES, max_ratio=0.9),
    Setting("GPT-2, DDP, A100", GPT2, lines=LINES),
    Setting("GPT-2, DDP, H100", GPT2, "H100", LINES),
)


def predict_setting(setting: Setting) -> dict[str, Any]:
    """Return each pipeline's simulated step time, without a host and on both, and the predictions of `plan`."""
    machine, tokens = MACHINES[setting.machine], TOKENS[setting.case.model]
    seconds, with_fast_host, with_host = {}, {}, {}
    for line in (ALONE, STOCK_BF16, *setting.lines, *NARROW):
        weights = None if line in (ALONE, STOCK_BF16) else setting.case.weights
        journal = record_with_calls(setting.case._replace(line=line, weights=weights))
        seconds[line] = predict_step(journal, machine, tokens)
        with_fast_host[line], with_host[line] = predict_on_hosts(journal, machine, tokens).values()
    simulated = {"seconds": seconds, "seconds_with_fast_host": with_fast_host, "seconds_with_host": with_host}
    # Later recordings would inherit the caches that planning fills, and count a few more calls.
    planned = run_forked(setting.title, partial(plan_setting, setting, with_host[ALONE]))
    return {"title": setting.title, **simulated, **planned}


def plan_setting(setting: Setting, compute: float) -> dict[str, Any]:
    """Return the step times that `plan --backend nccl` predicts, and the winner by these times."""
    case, machine = setting.case, MACHINES[setting.machine]
    inside, between = pc.Link(machine.within, COLLECTIVE_SECONDS), pc.Link(machine.uplink, machine.hop)
    rows = compare_on_gpus(
        [(line, pc.parse(line)) for line in setting.lines],
        count_parameters(case.model),
        world=case.nodes * case.node_size,
        link=pc.two_level(inside, between, case.node_size),
        compute=compute,
        memory_bandwidth=machine.memory,
        wrapper=case.wrapper,
        param_dtype=case.param_dtype,
        micro_batches=case.micro_batches,
        weights=None if case.weights is None else read_codec(case.weights),
    )
    seconds = {row.name: compute + row.seconds for row in rows}
    return {"planned_seconds": seconds, "advice": find_winner(seconds)}


def find_winner(seconds: dict[str, float]) -> str:
    """Return `STOCK_BF16` or "sqrt8", whichever the rule of `plan` chooses at these step times."""
    return choose([Choice(line, seconds[line]) for line in (STOCK_BF16, "sqrt8") if line in seconds]).name


def format_host_ratios(fast: float, slow: float) -> str:
    """Return the ratios on the fast and on the slow host, or only one if they round to the same."""
    return " / ".join(dict.fromkeys(f"{ratio:.2f}" for ratio in (fast, slow)))


def format_steps(rows: list[dict[str, Any]], key: str = "seconds") -> str:
    names = [f'`"{line}"`' for line in SIMULATED]
    header = ["Predicted step, ms", "Compute alone", "Stock bf16", *names, "sqrt8 / stock", "Fast / slow host"]
    lines = []
    for row in rows:
        times = {line: f"{1000 * seconds:,.0f}" for line, seconds in row[key].items()}
        cells = [times.get(line, "") for line in (ALONE, STOCK_BF16, *SIMULATED)]
        ratio, *on_hosts = (row[each]["sqrt8"] / row[each][STOCK_BF16] for each in SIMULATIONS)
        lines.append([row["title"], *cells, f"{ratio:.2f}", format_host_ratios(*on_hosts)])
    return table(header, lines)


def format_ratios(rows: list[dict[str, Any]]) -> str:
    """Return the manual's summary: the stock step, and those of the sqrt codecs relative to it on both hosts."""
    lines = []
    for row in rows:
        cells = [f"{1000 * row['seconds'][line]:,.0f}" for line in (ALONE, STOCK_BF16)]
        for line in ("sqrt8", *NARROW):
            fast, slow = (row[key][line] / row[key][STOCK_BF16] for key in SIMULATIONS[1:])
            cells.append(format_host_ratios(fast, slow))
        lines.append([row["title"], *cells])
    return table(
        ["Predicted step", "Compute alone, ms", "Stock bf16, ms", '`"sqrt8"`', '`"sqrt5"`', '`"sqrt4"`'], lines
    )


def format_plans(rows: list[dict[str, Any]]) -> str:
    header = ["Setting", "Simulated winner", "Advice of `plan`", "Stock bf16", *(f'`"{line}"`' for line in LINES)]
    lines = []
    for row in rows:
        simulated, planned = row["seconds_with_host"], row["planned_seconds"]
        errors = {line: f"{round(100 * (planned[line] / simulated[line] - 1)):+} %" for line in planned}
        cells = [errors.get(line, "") for line in (STOCK_BF16, *LINES)]
        lines.append([row["title"], find_winner(simulated), row["advice"], *cells])
    return table(header, lines, left=3)


def list_bounds(setting: Setting, seconds: dict[str, float]) -> Iterator[Bound]:
    if setting.max_ratio is not None:
        for line in EIGHT_BITS:
            title = f"{setting.title}: predicted step of {line} / stock bf16"
            yield Bound(title, seconds[line] / seconds[STOCK_BF16], setting.max_ratio)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--save", action="store_true", help="update results/predicted_steps.json")
    output.add_argument("--host", action="store_true", help="include the slow host's time in the steps and bounds")
    args = parser.parse_args()
    key = "seconds_with_host" if args.host else "seconds"
    rows = [predict_setting(setting) for setting in SETTINGS]
    bounds = [bound for setting, row in zip(SETTINGS, rows, strict=True) for bound in list_bounds(setting, row[key])]
    print("Predictions; no GPU was measured.", format_steps(rows, key), sep="\n")
    print("\nThe error of `plan`, relative to those on the slow host:", format_plans(rows), "", *bounds, sep="\n")
    if args.save:
        save_result("predicted_steps", "steps", {"rows": rows, "bounds": [bound._asdict() for bound in bounds]})
    return int(not all(bound.is_met for bound in bounds))
