"""The host's milliseconds per step on GPUs, from counted calls. Needs Linux and a C++ compiler.

No GPU has run this. A step runs on the mock GPU of `predicted_steps`. Each call of a Python or built-in function has a
fixed price on a fast and on a slow host, and each launch an assumed time, so the results repeat exactly for given
versions of Python and torch. They are printed beside the estimate of `plan --backend nccl`.

The exit code is 1 if a bound of `host_bounds.py` is missed.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from functools import partial
from typing import Any

import ptcollect as pc
from benchmarks import ROOT
from benchmarks.cluster.bounds import Bound
from benchmarks.cluster.device_cost import record_with_calls
from benchmarks.cluster.device_counts import count_parameters
from benchmarks.cluster.forking import run_forked
from benchmarks.cluster.host_bounds import COUNTED_PYTHON, LIMITS, TITLES, count_host_cost, make_case
from benchmarks.cluster.null_device import compile_device
from benchmarks.cluster.recorded_training import STOCK_BF16, Case
from benchmarks.cluster.step_cost import measure_step
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result
from ptcollect.commands.gpu_candidates import compare_on_gpus

PROGRAMS = ("bf16", "attach", "hook", "ring", "loop")
DDP_JOBS = {
    "Llama 1B, 1 x 8": ("llama1b", 1, 8),
    "Llama 1B, 8 x 8": ("llama1b", 8, 8),
    "GPT-2, 1 x 2": ("gpt2", 1, 2),
    "GPT-2, 8 x 8": ("gpt2", 8, 8),
    "ResNet-50, 1 x 8": ("resnet50", 1, 8),
    "LoRA, 1 x 8": ("lora", 1, 8),
}
"""The model, the nodes, and the GPUs of a node."""
JOBS = {
    title: {each: make_case(model, each, *layout) for each in PROGRAMS} for title, (model, *layout) in DDP_JOBS.items()
}
JOBS["Llama 8B, 8 x 8, HSDP"] = {"attach": Case("llama8b", "hsdp", "sqrt8")}
JOBS["Llama 8B, 8 x 8, FSDP2"] = {"attach": Case("llama8b", "fsdp", "sqrt8")}


def plan_host_seconds(case: Case) -> float:
    """Return the host's time that `plan --backend nccl` assumes, by leaving no compute or transfer to hide it."""
    link = pc.Link(1e18, 0)
    rows = compare_on_gpus(
        [(case.line, pc.parse(case.line))],
        count_parameters(case.model),
        world=case.nodes * case.node_size,
        link=pc.two_level(link, link, case.node_size),
        compute=0,
        memory_bandwidth=1e18,
        wrapper=case.wrapper if case.is_sharded else "ddp",
    )
    return next(row.stages["host"] for row in rows if row.name == case.line)


def count_program(case: Case) -> dict[str, Any]:
    has_plan = case.line != STOCK_BF16 and case.wrapper != "loop"
    # Later recordings would inherit the caches that planning fills, and count a few more calls.
    planned = run_forked(str(case), partial(plan_host_seconds, case)) if has_plan else None
    return {**count_host_cost(case, record_with_calls)._asdict(), "planned_seconds": planned}


def list_bounds() -> Iterator[Bound]:
    for limit in LIMITS:
        yield from limit.check_device(record_with_calls)
        if sys.version_info[:2] == COUNTED_PYTHON:
            yield from limit.check_calls(record_with_calls)


def measure_call_seconds(model: str, nodes: int) -> float:
    """Divide the CPU time that ``attach("sqrt8")`` adds to a step of DDP by the calls that it adds.

    The time is the least of several steps on the device that only counts, without that of its meta kernels.
    """
    library, case = compile_device(ROOT / "build"), make_case(model, "attach", nodes, 8)
    ms, ddp_ms = (measure_step(library, model, 8 * nodes, method, seconds=3).ms for method in (case.line, "DDP"))
    return (ms - ddp_ms) / 1e3 / count_host_cost(case, record_with_calls).calls


def format_milliseconds(cost: dict[str, Any]) -> str:
    return " / ".join(f"{1000 * seconds:.0f}" for seconds in cost["seconds"].values())


def format_costs(jobs: dict[str, Any]) -> str:
    lines = [
        [title, *(format_milliseconds(costs[each]) if each in costs else "" for each in PROGRAMS)]
        for title, costs in jobs.items()
    ]
    return table(["Host ms per step, fast / slow", *(TITLES[each] for each in PROGRAMS)], lines)


def format_plans(jobs: dict[str, Any]) -> str:
    def format_cell(cost: dict[str, Any] | None) -> str:
        return "" if cost is None else f"{1000 * cost['planned_seconds']:.0f} ({format_milliseconds(cost)})"

    programs = ("attach", "hook", "ring")
    lines = [[title, *(format_cell(costs.get(each)) for each in programs)] for title, costs in jobs.items()]
    return table(["Host ms by `plan` (counted, fast / slow)", *(TITLES[each] for each in programs)], lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--save", action="store_true", help="update results/host_time.json")
    output.add_argument("--rate", action="store_true", help="only measure this machine's CPU time per counted call")
    args = parser.parse_args()
    if args.rate:
        for title, (model, nodes, node_size) in DDP_JOBS.items():
            if node_size == 8:
                print(f"{title}: {1e6 * measure_call_seconds(model, nodes):.2f} µs per call", flush=True)
        return 0
    jobs = {title: {each: count_program(case) for each, case in cases.items()} for title, cases in JOBS.items()}
    bounds = list(list_bounds())
    print("Predictions; no GPU was measured.", format_costs(jobs), "", format_plans(jobs), "", *bounds, sep="\n")
    if args.save:
        save_result("host_time", "costs", {"jobs": jobs, "bounds": [bound._asdict() for bound in bounds]})
    return int(not all(bound.is_met for bound in bounds))
