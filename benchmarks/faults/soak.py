"""Soak test for leaks and slowdowns: run several pipelines on real ranks for a long time, with injected errors.

    python -m benchmarks soak --minutes 30 --ranks 4 --json benchmarks/results/soak.json

Each iteration runs every pipeline once on every rank. After every tenth iteration, one rank passes a mismatched tree or
raises during a call. That call fails on all ranks, and the next one must work. Each rank periodically records its
resident memory, open file descriptors and threads. It first collects garbage and trims the heap, because memory that
malloc caches would look like a leak. The report gives the slope of memory with a 95 % confidence interval (`trend.py`),
and the median times in the last third of the run relative to the first third.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from benchmarks import netlab
from benchmarks.harness.figures import machine
from benchmarks.harness.ranks import Carried, Tree, gradients, transformer
from benchmarks.harness.trend import growth, slope

ERROR_EVERY = 10

Run = Callable[[], object]


# One rank -----------------------------------------------------------------------------------------------------------


def build_workloads(tree: Tree) -> dict[str, Run]:
    """Return the workloads of one iteration, by name; each completes all of its communication before it returns."""
    feedback, buckets = pc.error_feedback(), pc.bucketize("1MiB")
    ring = pc.chain(buckets, pc.ring_reduce())
    direct = pc.all_to_all_avg()
    int8 = Carried(pc.chain(feedback, buckets, pc.compress("int8"), pc.ring_reduce()), tree)
    low_rank = Carried(pc.chain(feedback, pc.low_rank(4), pc.bucketize(), pc.ring_reduce()), tree)
    topk = Carried(pc.chain(feedback, buckets, pc.compress(pc.codecs.topk(0.01)), pc.all_gather_avg()), tree)
    return {
        "ring in buckets": lambda: ring(tree),
        "all_to_all": lambda: direct(tree),
        "native": lambda: pc.all_reduce()(tree),
        "int8, error feedback": lambda: int8(tree),
        "low rank, error feedback": lambda: low_rank(tree),
        "topk, error feedback": lambda: topk(tree),
        "start, wait": lambda: ring.start(tree).wait(),
        "overlap": build_overlap_step(ring),
        "DDP hook": build_ddp_step(pc.chain(feedback, buckets, pc.compress("bf16"), pc.ring_reduce())),
    }


def build_model() -> nn.Module:
    """Return an MLP with half a million parameters."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(256, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 256))


def build_overlap_step(pipeline: pc.Pipeline) -> Run:
    """Return a function that runs forward and backward under `pc.overlap`."""
    net = build_model()
    handle = pc.overlap(pipeline, net)
    x = torch.randn(8, 256)

    def run() -> None:
        net.zero_grad()
        with handle:
            net(x).square().mean().backward()

    return run


def build_ddp_step(pipeline: pc.Pipeline) -> Run:
    """Return a function that runs forward and backward under DDP, with `pipeline` as the communication hook."""
    ddp = nn.parallel.DistributedDataParallel(build_model())
    ddp.register_comm_hook(None, pc.as_ddp_hook(pipeline, ddp))
    x = torch.randn(8, 256)

    def run() -> None:
        ddp.zero_grad()
        ddp(x).square().mean().backward()

    return run


def inject_error(rank: int, turn: int) -> None:
    """Check that a call raises when rank 1 passes a leaf of another shape or fails during the call."""
    mismatch = turn % (2 * ERROR_EVERY) != 0
    expected: type[Exception] = pc.TreeMismatchError if mismatch else Exception
    try:
        if mismatch:
            pc.ring_reduce()({"weight": torch.ones(3 if rank == 1 else 2)})
        else:  # the engine drops its connections, and makes others for the next call
            pc.chain(pc.stateless(raise_on_rank_1), pc.ring_reduce())(torch.ones(1000))
    except expected:
        return
    raise RuntimeError("one rank was to fail, and no error came")


def raise_on_rank_1(tree: Tree) -> Tree:
    """Raise on rank 1, and return `tree` unchanged on the other ranks."""
    if dist.get_rank() == 1:
        raise RuntimeError("on purpose")
    return tree


def soak(seconds: float, out: str) -> None:
    """Repeat the workloads for `seconds`, and write this rank's timings and resource usage to a file."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    rank = dist.get_rank()
    workloads = build_workloads(gradients(transformer(blocks=1, vocabulary=1024)))  # 4 MB
    # Preallocate and touch the sample buffers, because a growing list would look like a leak.
    capacity = 1000 + round(50 * seconds)
    timings = torch.zeros(capacity, len(workloads), dtype=torch.float64)
    levels = torch.zeros(400, 4, dtype=torch.float64)
    sample_interval = max(1.0, seconds / 390)
    turn = sample_count = errors = 0
    keep_running = torch.ones(1)
    begin = time.monotonic()
    while keep_running and turn < capacity:
        for place, run in enumerate(workloads.values()):
            dist.barrier()
            start = time.perf_counter()
            run()
            timings[turn, place] = time.perf_counter() - start
        turn += 1
        if turn % ERROR_EVERY == 0:
            inject_error(rank, turn)
            errors += 1
        now = time.monotonic() - begin
        if now >= sample_count * sample_interval and sample_count < len(levels):
            levels[sample_count] = torch.tensor([now, *read_resource_usage()], dtype=torch.float64)
            sample_count += 1
        keep_running.fill_(now < seconds)
        dist.broadcast(keep_running, 0)
    measurements = {
        "taken": dict(zip(workloads, timings[:turn].t().tolist(), strict=True)),
        "levels": levels[:sample_count].tolist(),
    }
    Path(f"{out}.{rank}").write_text(json.dumps({**measurements, "errors": errors}))
    dist.barrier()
    dist.destroy_process_group()


def read_resource_usage() -> tuple[int, int, int]:
    """Return the resident memory in bytes, the number of open file descriptors, and the number of threads."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    descriptors, threads = (len(os.listdir(f"/proc/self/{name}")) for name in ("fd", "task"))  # noqa: PTH208
    return pages * os.sysconf("SC_PAGE_SIZE"), descriptors, threads


# Summary ------------------------------------------------------------------------------------------------------------


def summarize_run(ranks: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Summarize resource growth and timing drift, using the worst rank for each figure."""
    slopes = [slope([row[0] for row in each["levels"]], [row[1] for row in each["levels"]]) for each in ranks]
    pipelines = {}
    for name in ranks[0]["taken"]:
        samples = [max(each) for each in zip(*(rank["taken"][name] for rank in ranks), strict=True)]
        third = max(1, len(samples) // 3)
        first, last = median(samples[:third]), median(samples[-third:])
        pipelines[name] = {"calls": len(samples), "first_third": first, "last_third": last, "drift": last / first}
    return {
        "ranks": len(ranks),
        "errors_recovered": ranks[0]["errors"],
        "memory_slope": max(slopes, key=lambda each: each["mb_per_hour"]),
        "memory_slopes": slopes,
        "descriptors": growth([[row[2] for row in each["levels"]] for each in ranks]),
        "threads": growth([[row[3] for row in each["levels"]] for each in ranks]),
        "pipelines": pipelines,
        "levels": [downsample(each["levels"]) for each in ranks],
    }


def downsample(levels: Sequence[Sequence[float]]) -> list[list[float]]:
    """Return evenly spaced rows of `levels`, rounded to one decimal. A long series is reduced to 120 to 239 rows."""
    step = max(1, len(levels) // 120)
    return [[round(value, 1) for value in row] for row in levels[::step]]


# Run ----------------------------------------------------------------------------------------------------------------


def main() -> None:
    """Launch the ranks, print the summary, and optionally write it as JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--json", type=Path, help="also write the figures here")
    parser.add_argument("--on-rank", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.on_rank:
        soak(60 * args.minutes, args.on_rank)
        return
    netlab.exit_on_sigterm()
    machine_info = machine("machine")
    with tempfile.TemporaryDirectory() as folder:
        out = f"{folder}/rank"
        command = [sys.executable, "-m", __spec__.name, "--minutes", str(args.minutes), "--on-rank", out]
        try:
            netlab.run_ranks(command, args.ranks, None, 60 * args.minutes + 120)
        except netlab.NetlabError as error:
            sys.exit(f"soak: {error}")
        except KeyboardInterrupt:
            sys.exit(130)
        measurements = [json.loads(Path(f"{out}.{rank}").read_text()) for rank in range(args.ranks)]
    report = {"machine": machine_info, "minutes": args.minutes, **summarize_run(measurements)}
    for each in report["memory_slopes"]:
        print(f"memory {each['mb_per_hour']:+.1f} MB/hour, 95 % between {each['low']:+.1f} and {each['high']:+.1f}")
    print(f"descriptors {report['descriptors']}, threads {report['threads']}, errors {report['errors_recovered']}")
    for name, each in report["pipelines"].items():
        text = f"{each['first_third'] * 1e3:.1f} -> {each['last_third'] * 1e3:.1f} ms, x {each['drift']:.2f}"
        print(f"  {name:26} {each['calls']} calls, {text}")
    if args.json:
        args.json.parent.mkdir(parents=True, exist_ok=True)
        args.json.write_text(json.dumps(report, separators=(",", ":")) + "\n")


if __name__ == "__main__":
    main()
