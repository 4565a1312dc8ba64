"""Benchmark the README's example pipeline with an all-to-all reducer and with a ring reducer.

The first part predicts the step time of Llama 1B on GPU nodes under the README's DDP hook, relative to torch's bf16
hook. It uses the method of `predicted_steps`, including host CPU time; no GPU has run this.

The second part measures the time to average GPT-2's gradients between two gloo ranks on CPUs, without shared memory.
The baseline flattens the gradients and calls ``dist.all_reduce``. The methods are timed in alternation.

Run it on an idle machine. The exit code is 1 if the pipeline misses a time limit with either reducer.
"""

from __future__ import annotations

import argparse
import os
import time
import warnings
from collections import defaultdict
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

import ptcollect as pc
from benchmarks import ROOT
from benchmarks.cluster.bounds import Bound
from benchmarks.cluster.device_bounds import README_CHAIN, README_REDUCERS, README_STEPS
from benchmarks.cluster.null_device import compile_device
from benchmarks.cluster.recorded_training import STOCK_BF16, Case, record_training
from benchmarks.cluster.timeline import MACHINES, TOKENS, predict_step
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import launch, reduce_max, save_result
from benchmarks.harness.model_shapes import MODELS

CHAINS = {f"`{name}`": README_CHAIN.format(name) for name in README_REDUCERS}
LINES = CHAINS | {'`"sqrt8"`': "sqrt8"}
VARIANTS = {
    "`ring_reduce`, large buckets": CHAINS["`ring_reduce`"].replace("bucketize()", 'bucketize(device_cap="128MiB")'),
    "`all_to_all_avg`, no `shard()`": CHAINS["`all_to_all_avg`"].replace("shard(), ", ""),
}
"""These differ from `CHAINS` only on GPU nodes."""
PEER = "torch"
MAX_CALL = 0.55
RECORDINGS, CALLS = 5, 11

Samples = dict[str, list[float]]


def predict_steps(nodes: int) -> dict[str, Samples]:
    """Return the predicted step times in seconds on `nodes` nodes, by GPU type and pipeline."""
    library = compile_device(ROOT / "build", records=True)
    seconds: dict[str, Samples] = {"A100": defaultdict(list), "H100": defaultdict(list)}
    for _ in range(RECORDINGS):
        for name, line in ({PEER: STOCK_BF16} | LINES | VARIANTS).items():
            journal = record_training(library, Case("llama1b", "readme", line, nodes))
            for gpu, samples in seconds.items():
                samples[name].append(predict_step(journal, MACHINES[gpu], TOKENS["llama1b"], counts_host=True))
    return seconds


def average_flat(grads: dict[str, Tensor]) -> dict[str, Tensor]:
    flat = torch.cat([grad.view(-1) for grad in grads.values()]).div_(dist.get_world_size())
    dist.all_reduce(flat)
    parts = flat.split([grad.numel() for grad in grads.values()])
    return {name: part.view_as(grads[name]) for name, part in zip(grads, parts, strict=True)}


def time_calls() -> Samples:
    """Time the averaging of GPT-2's gradients with each method, after a warm-up; return the slower rank's seconds."""
    os.environ["PTCOLLECT_SHARED_MEMORY"] = "0"
    torch.manual_seed(dist.get_rank())
    grads = {path: torch.randn(shape) for path, shape in MODELS["gpt2"]().items()}
    calls = {PEER: average_flat} | {name: pc.parse(line) for name, line in LINES.items()}
    seconds: Samples = defaultdict(list)
    for _ in range(CALLS):
        for name, call in calls.items():
            call(grads)  # in a training loop, a call follows one of the same pipeline
            dist.barrier()
            start = time.perf_counter()
            call(grads)
            seconds[name].append(reduce_max(time.perf_counter() - start))
    return seconds


def compute_ratios(samples: Samples, name: str) -> list[float]:
    return [ours / peer for ours, peer in zip(samples[name], samples[PEER], strict=True)]


def format_ratios(samples: Samples, name: str) -> str:
    if name not in samples:
        return ""
    ratios = compute_ratios(samples, name)
    spread = f" ({min(ratios):.2f} to {max(ratios):.2f})" if max(ratios) - min(ratios) >= 0.01 else ""
    return f"{median(ratios):.2f}{spread}"


def format_chains(rows: list[dict[str, Any]]) -> str:
    lines = [[row["title"], *(format_ratios(row["seconds"], name) for name in LINES | VARIANTS)] for row in rows]
    return table(["Time relative to torch", *LINES, *VARIANTS], lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--save", action="store_true", help="replace results/readme_chain.json")
    args = parser.parse_args()
    warnings.filterwarnings("ignore", ".* ignores that the GPUs are in")  # the flat chain is measured on purpose
    rows = [{"title": "Measured call, 2 CPU ranks", "seconds": launch(time_calls), "limit": MAX_CALL}]
    for nodes, limit in README_STEPS.items():
        for gpu, seconds in predict_steps(nodes).items():
            title = f"Predicted step, {nodes} nodes of 8 {gpu}s"
            rows.append({"title": title, "seconds": seconds, "limit": limit if gpu == "A100" else None})
    bounds = [
        Bound(f"{row['title']}, {name}", median(compute_ratios(row["seconds"], name)), row["limit"])
        for row in rows
        if row["limit"] is not None
        for name in CHAINS
    ]
    print(format_chains(rows), "", *bounds, sep="\n")
    if args.save:
        save_result("readme_chain", "chains", {"rows": rows})
    return int(not all(bound.is_met for bound in bounds))
