"""Host cost and traffic of one rank in a large NCCL job, counted without a GPU. Needs Linux and a C++ compiler.

One process is rank 0 of n, in nodes of 8, under the real `attach`, DDP and FSDP2. Its device has no memory, and its
kernels, NCCL, gloo and Triton only count. Counts are exact. A time is the CPU time of the library, of torch's Python
and of torch's dispatcher, less that of the model alone. It is a lower bound, because real launches come on top.

Sections, with exit code 1 if a bound of `bounds.py` is missed:
  ddp      GPT-2 with dense, bf16, int8 and low_rank on 8 and 64 ranks
  rounds   GPT-2 with top-k and DiLoCo on 8 and 32 ranks
  fsdp     GPT-2 under FSDP2 with int8 on 8 and 32 ranks
  scale    GPT-2 with dense and int8 on 16 and 512 ranks, and the error of int8 on 96 simulated ranks
  models   Llama 1B, ResNet-50 and LoRA with dense and int8 on 16 and 512 ranks
  fixed    the fixed cost of a call on two real CPU ranks
  table    any --models, --worlds and --methods, without bounds
"""

from __future__ import annotations

import argparse
import importlib.util
import itertools
import sys
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from typing import Any

import torch

import ptcollect as pc
from benchmarks import ROOT
from benchmarks.cluster import bounds
from benchmarks.cluster.bounds import LARGE_WORLD, SMALL_WORLD, Bound
from benchmarks.cluster.fixed_cost import measure_fixed_cost
from benchmarks.cluster.forking import MeasurementError
from benchmarks.cluster.null_device import compile_device
from benchmarks.cluster.stand_ins import NODE_SIZE
from benchmarks.cluster.step_cost import TORCH_METHODS, TORCHFT, StepCost, measure_step
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result
from benchmarks.harness.model_shapes import MODELS

Costs = dict[tuple[str, int, str], StepCost]
"""By model, world size and method."""
Outcome = tuple[dict[str, Any], list[Bound]]
"""What a section saves, and its bounds."""

COLUMNS = (
    "ms",
    "first_ms",
    "python",
    "launches",
    "p2p",
    "kernels",
    "host_reads",
    "control",
    "uplink",
    "peers",
    "sockets",
)
DECIMALS = {"ms": 1, "uplink": 3}
LEGEND = """\
ms: CPU time of a step; python: function calls; launches: of NCCL; p2p: sends and receives issued from Python;
host_reads: waits for the device; control: blocking rounds over gloo; uplink: bytes that leave a node, in sizes of the
float32 gradient; peers: point-to-point connections of NCCL; sockets: connections of the private gloo group"""
ERROR_WORLD, ERROR_ELEMENTS = 96, 96 * 2048


def measure_table(models: Sequence[str], worlds: Sequence[int], methods: Sequence[str]) -> tuple[Costs, list[Bound]]:
    """Measure and print every combination. Return the costs, and a missed bound for each measurement that failed."""
    library, costs, failures = compile_device(ROOT / "build"), {}, []
    width = max(map(len, ["method", *methods]))
    print(f"{'model':9}{'ranks':>6} {'method':{width}}" + "".join(f"{column:>11}" for column in COLUMNS))
    for model, world, method in itertools.product(models, worlds, methods):
        try:
            cost = costs[model, world, method] = measure_step(library, model, world, method)
            cells = "".join(f"{getattr(cost, column):11.{DECIMALS.get(column, 0)}f}" for column in COLUMNS)
        except MeasurementError as error:
            print(error, file=sys.stderr)
            failures += name_bounds((model, world, method), [Bound("failures", 1, 0)])
            cells = f"{'failed':>11}"
        print(f"{model:9}{world:6} {method:{width}}{cells}", flush=True)
    return costs, failures


def name_bounds(case: tuple[str, int, str], case_bounds: list[Bound]) -> list[Bound]:
    model, world, method = case
    return [bound._replace(title=f"{model}, {world} ranks, {method}: {bound.title}") for bound in case_bounds]


def list_rows(costs: Costs) -> list[dict[str, Any]]:
    return [
        {"model": model, "world": world, "method": method, **asdict(cost)}
        for (model, world, method), cost in costs.items()
    ]


def bound_costs(costs: Costs, baseline_method: str) -> list[Bound]:
    """Return all bounds that apply to the library's methods among `costs`."""
    all_bounds = []
    for (model, world, method), cost in costs.items():
        if method not in bounds.LIMITS:
            continue
        case_bounds = bounds.bound_traffic(method, world, cost, model)
        if model == "gpt2" and (baseline := costs.get((model, world, baseline_method))):
            case_bounds += bounds.bound_host_counts(method, cost, baseline)
            case_bounds += bounds.bound_cpu_time(method, cost, baseline)
        if world == LARGE_WORLD and (small := costs.get((model, SMALL_WORLD, method))):
            case_bounds += bounds.bound_growth(small, cost)
        if (model, world) == ("gpt2", LARGE_WORLD):
            case_bounds.append(Bound("NCCL launches", cost.launches, bounds.MAX_LAUNCHES[method]))
        all_bounds += name_bounds((model, world, method), case_bounds)
    return all_bounds


def run_comparison(models: Sequence[str], worlds: Sequence[int], baseline: str, methods: Sequence[str]) -> Outcome:
    costs, failures = measure_table(models, worlds, [baseline, *methods])
    return {"baseline": baseline, "rows": list_rows(costs)}, failures + bound_costs(costs, baseline)


def measure_int8_error(ranks_per_node: int) -> float:
    """Return the relative L2 error of one int8 step on simulated ranks with independent normal gradients."""
    gradients = torch.randn(ERROR_WORLD, ERROR_ELEMENTS, generator=torch.Generator().manual_seed(0))
    run = pc.simulate(pc.parse("int8"), [{"w": row} for row in gradients], nodes=ranks_per_node, backend="nccl")
    mean = gradients.double().mean(0)
    return max(float((tree["w"] - mean).norm() / mean.norm()) for tree in run.trees)


def run_scale() -> Outcome:
    others = ["DDP", TORCHFT] if importlib.util.find_spec("torchft") else ["DDP"]
    result, all_bounds = run_comparison(["gpt2"], [SMALL_WORLD, LARGE_WORLD], "fp16 hook", [*others, "dense", "int8"])
    errors = {"one node": measure_int8_error(ERROR_WORLD), f"nodes of {NODE_SIZE}": measure_int8_error(NODE_SIZE)}
    for layout, error in errors.items():
        title = f"relative error of one int8 step, {ERROR_WORLD} ranks, {layout}"
        print(f"{title}: {error:.2%}")
        all_bounds.append(Bound(title, error, bounds.MAX_INT8_ERROR))
    return {**result, "int8_error": errors}, all_bounds


def run_shards() -> Outcome:
    return run_table(["llama8b"], [SMALL_WORLD, LARGE_WORLD], ["fsdp", "fsdp int8"])


def run_fixed() -> Outcome:
    rows, lines = measure_fixed_cost(), []
    for name, row in rows.items():
        folders = ", ".join(f"{folder} {count}" for folder, count in list(row["by_folder"].items())[:7])
        lines.append([name, folders, f"{row['cpu_ms']:.2f}", f"{row['wall_ms']:.2f}", str(row["calls"])])
    print(table(["contender", "library calls by folder", "CPU ms", "wall ms", "calls"], lines, left=2))
    calls, cpu_ms = ({name: row[key] for name, row in rows.items()} for key in ("calls", "cpu_ms"))
    return {"rows": rows}, bounds.bound_fixed_cost(calls, cpu_ms)


def run_table(models: Sequence[str], worlds: Sequence[int], methods: Sequence[str]) -> Outcome:
    costs, failures = measure_table(models, worlds, methods)
    return {"rows": list_rows(costs)}, failures


SECTIONS = {
    "ddp": partial(run_comparison, ["gpt2"], [8, 64], "fp16 hook", ["dense", "bf16", "int8", "low_rank"]),
    "rounds": partial(run_comparison, ["gpt2"], [8, 32], "fp16 hook", ["topk", "diloco"]),
    "fsdp": partial(run_comparison, ["gpt2"], [8, 32], "fsdp", ["fsdp int8"]),
    "scale": run_scale,
    "models": partial(
        run_comparison, ["llama1b", "resnet50", "lora"], [SMALL_WORLD, LARGE_WORLD], "fp16 hook", ["dense", "int8"]
    ),
    "shards": run_shards,
    "fixed": run_fixed,
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sections", nargs="+", choices=[*SECTIONS, "table"], metavar="SECTION")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=["gpt2"], help="of the table")
    parser.add_argument("--worlds", nargs="+", type=int, default=[SMALL_WORLD, LARGE_WORLD], help="of the table")
    methods = f"of the table: {', '.join(TORCH_METHODS)}, {TORCHFT}, diloco, fsdp, fsdp TEXT, or a TEXT for pc.parse"
    parser.add_argument("--methods", nargs="+", default=["fp16 hook", "dense", "int8"], help=methods)
    parser.add_argument("--save", action="store_true", help="update results/cluster_cost.json")
    args = parser.parse_args()
    if any(world < 2 or (world > NODE_SIZE and world % NODE_SIZE) for world in args.worlds):
        parser.error(f"--worlds: expected 2 to {NODE_SIZE} ranks or a multiple of {NODE_SIZE}, got {args.worlds}")
    return args


def main() -> int:
    args, all_bounds = parse_arguments(), []
    sections = {**SECTIONS, "table": partial(run_table, args.models, args.worlds, args.methods)}
    if args.sections != ["fixed"]:
        print(LEGEND)
    for name in args.sections:
        print(f"\n{name}", flush=True)
        result, section_bounds = sections[name]()
        all_bounds += section_bounds
        if args.save:
            save_result("cluster_cost", name, {**result, "bounds": [bound._asdict() for bound in section_bounds]})
    missed = [bound for bound in all_bounds if not bound.is_met]
    if all_bounds:
        print("", *(missed or all_bounds), f"{len(missed)} of {len(all_bounds)} bounds missed", sep="\n")
    return int(bool(missed))
