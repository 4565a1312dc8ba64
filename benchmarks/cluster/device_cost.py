"""Bytes, overlap and memory of a step on a GPU cluster, counted without a GPU. Needs Linux and a C++ compiler.

One process is rank 0 of a job, under the real `attach`, DDP and FSDP2, on a device that records its kernels, streams
and memory. Counts are exact; `device_counts.py` defines them. Without --lines, it checks the bounds of
`device_bounds.py`, and the exit code is 1 if one is missed.
"""

from __future__ import annotations

import argparse
import functools
import itertools

import torch

from benchmarks import ROOT
from benchmarks.cluster.device_bounds import LIMITS
from benchmarks.cluster.device_counts import DeviceCounts, count_step
from benchmarks.cluster.journal import Entry
from benchmarks.cluster.null_device import compile_device
from benchmarks.cluster.recorded_training import WRAPPERS, Case, record_training
from benchmarks.harness.hooks import save_result
from benchmarks.harness.model_shapes import MODELS


@functools.cache
def record_case(case: Case, *, counts_calls: bool = False) -> list[Entry]:
    return record_training(compile_device(ROOT / "build", records=True), case, counts_calls=counts_calls)


def record_with_calls(case: Case) -> list[Entry]:
    return record_case(case, counts_calls=True)


def count_case(case: Case) -> DeviceCounts:
    return count_step(record_case(case), case)


def format_counts(counts: DeviceCounts) -> str:
    """Format the totals on one line, and the kernels with the most memory traffic on a second line."""
    totals = [f"{name}={value:.3g}" for name, value in vars(counts).items() if name != "moved_by_kernel"]
    kernels = [f"{name.split('::')[-1]}={moved:.3g}" for name, moved in counts.moved_by_kernel.most_common(9)]
    return f"  {' '.join(totals)}\n  {' '.join(kernels)}"


def check_bounds(*, saves: bool) -> int:
    bounds = []
    for limit in LIMITS:
        bounds.append(limit.check(record_case))
        print(bounds[-1], flush=True)
    missed = sum(not bound.is_met for bound in bounds)
    print(f"{missed} of {len(bounds)} bounds missed")
    if saves:
        counts = {str(limit.case): vars(count_case(limit.case)) for limit in LIMITS}
        save_result("device_cost", "bounds", {"bounds": [bound._asdict() for bound in bounds], "counts": counts})
    return int(bool(missed))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--save", action="store_true", help="update results/device_cost.json")
    output.add_argument("--lines", nargs="+", help='print the counts of: alone, stock, "stock bf16" or TEXT for attach')
    parser.add_argument("--models", nargs="+", choices=MODELS, default=["llama1b"], help="with --lines")
    parser.add_argument("--wrapper", choices=WRAPPERS, default="ddp", help="with --lines")
    parser.add_argument("--nodes", nargs="+", type=int, default=[8], help="with --lines")
    parser.add_argument("--node-size", type=int, default=8, help="with --lines")
    parser.add_argument("--param-dtype", choices=["float32", "bfloat16"], default="float32", help="with --lines")
    parser.add_argument("--micro-batches", type=int, default=1, help="with --lines")
    parser.add_argument("--weights", help="with --lines: a codec for FSDP2's all-gather")
    args = parser.parse_args()
    if not args.lines:
        return check_bounds(saves=args.save)
    dtype = getattr(torch, args.param_dtype)
    for model, nodes, line in itertools.product(args.models, args.nodes, args.lines):
        case = Case(model, args.wrapper, line, nodes, args.node_size, dtype, args.micro_batches, args.weights)
        print(case, format_counts(count_case(case)), sep="\n", flush=True)
    return 0
