"""Measure the communication time that streaming DiLoCo does not hide behind compute, with torch's profiler.

As root, on Linux: `python -m benchmarks exposed_time --out benchmarks/results/exposed_time.png`. Four ranks behind 20
Mbit/s train 2 million parameters; a step is a sleep, as if an accelerator computed. `streaming_diloco` sends a quarter
of the parameters every 5 steps, and applies the result either immediately or 5 steps later.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.profiler import ProfilerActivity, _ExperimentalConfig, profile

import ptcollect as pc
from benchmarks import netlab

STEP, STEPS, EVERY, FRAGMENTS = 0.2, 60, 20, 4
DELAYS = {"used at once": 0, "used 5 steps later": 5}


def pipeline(delay: int) -> pc.Pipeline:
    """Return streaming DiLoCo with int8 compression and error feedback."""
    rounds = pc.streaming_diloco(EVERY, fragments=FRAGMENTS, delay=delay)
    return pc.chain(rounds, pc.error_feedback(), pc.bucketize(), pc.compress("int8"), pc.ring_reduce())


def rank_main(delay: int, out: Path) -> None:
    """Train on this rank; rank 0 writes the time intervals of its blocking calls and of its transfers to `out`."""
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Sequential(*[torch.nn.Linear(500, 500) for _ in range(8)])
    sync = pipeline(delay)
    state = pc.sync_params(sync, model, None)
    calls = []
    with profile(
        activities=[ProfilerActivity.CPU], experimental_config=_ExperimentalConfig(profile_all_threads=True)
    ) as profiler:
        dist.barrier()
        with torch.profiler.record_function("begin"):
            begin = time.perf_counter()
        for _ in range(STEPS):
            with torch.no_grad():
                for p in model.parameters():
                    p += 0.001 * torch.randn_like(p)
            time.sleep(STEP)
            start = time.perf_counter()
            state = pc.sync_params(sync, model, state)
            calls.append((start - begin, time.perf_counter() - begin))
        wall = time.perf_counter() - begin
    if dist.get_rank() == 0:
        zero = next(event.time_range.start for event in profiler.events() if event.name == "begin")
        rounds = [event.time_range for event in profiler.events() if "ptcollect: ring_reduce, round" in event.name]
        messages = [((each.start - zero) / 1e6, (each.end - zero) / 1e6) for each in rounds]
        out.write_text(json.dumps({"calls": calls, "messages": messages, "wall": wall}))
    dist.barrier()
    dist.destroy_process_group()


def draw(found: dict[str, Any], path: Path) -> None:
    """Plot a timeline of rank 0's compute, waiting and transfers for each delay setting."""
    from ptcollect.foundation.plotting import figure

    picture = figure(9, 2.6)
    rows = picture.subplots(len(found), sharex=True)
    for axes, (name, run) in zip(rows, found.items(), strict=True):
        axes.broken_barh([(a, b - a) for a, b in run["messages"]], (0, 0.9), color="tab:blue", label="transfers")
        axes.broken_barh([(0, run["wall"])], (1, 0.9), color="lightgray", label="trains")
        axes.broken_barh([(a, b - a) for a, b in run["calls"]], (1, 0.9), color="tab:red", label="waits")
        axes.set(yticks=[], title=name, xlim=(0, max(each["wall"] for each in found.values())))
    rows[-1].set_xlabel("seconds")
    picture.legend(*rows[0].get_legend_handles_labels(), ncols=3, loc="outside upper right", fontsize="small")
    picture.savefig(path)


def main() -> None:
    """Measure the waiting time with and without a delay, print it, and optionally plot it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", default="20mbit", help="of each rank's link, as tc writes it, or loopback")
    parser.add_argument("--out", type=Path, help="where to draw it")
    parser.add_argument("--rank", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rank:
        return rank_main(int(options.rank[0]), Path(options.rank[1]))
    results = {}
    for name, delay in DELAYS.items():
        with tempfile.TemporaryDirectory() as folder:
            out = Path(folder, "run.json")
            command = [sys.executable, "-m", __spec__.name, "--rank", str(delay), str(out)]
            netlab.run_ranks(command, 4, netlab.link_rate(options.rate), timeout=200)
            results[name] = json.loads(out.read_text())
        wait_times, wall = [end - start for start, end in results[name]["calls"]], results[name]["wall"]
        print(
            f"{name:20} waits for {statistics.mean(wait_times) / STEP:6.1%} of a step, "
            f"{statistics.mean(wait_times[EVERY:]) / STEP:.1%} after the first round, which connects; "
            f"{max(wait_times[EVERY:]):.2f} s at most; {wall:.1f} s in all, of which {STEPS * STEP:.1f} s are sleep"
        )
    if options.out:
        draw(results, options.out)
    return None


if __name__ == "__main__":
    main()
