"""What rounds cost on large models: peak memory, the local step, and the time to plan Llama 8B.

Memory is the rise of rank 0's resident set above parameters and state, over the first two rounds on 2 ranks, in units
of a float32 model of 201 MB in 96 leaves. Each recipe gets fresh processes, so reused buffers count. Linux only.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist

import ptcollect as pc
from benchmarks import RESULTS_DIR, netlab
from benchmarks.harness.figures import machine

RECIPES = ("diloco(2)", "muloco(2)", "sparse_loco(2)", "noloco(2)", "streaming_diloco(8, delay=1)", "choco()")
LAYER = [(4096, 4096), (1024, 4096), (4096,), (14336, 4096)] * 2 + [(4096, 14336)]
LLAMA = {"embedding": (128256, 4096), "head": (128256, 4096), "norm": (4096,), "layers": [LAYER] * 32}


def read_resident(field: str) -> int:
    return int(re.search(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[1]) * 1024


def measure_memory(recipe: str, out: Path) -> None:
    dist.init_process_group("gloo")
    pipeline = pc.parse(f"recipes.{recipe}")
    for side in (8, 1024):  # the small model loads the code
        params = {f"w{i}": torch.ones(side, side // 2) for i in range(96)}
        state, update = pipeline.init(params), torch.randn(side, side // 2)
        Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM
        before = read_resident("VmRSS")
        for _ in range(2 * pipeline.period):
            for leaf in params.values():
                leaf += update
            state = pc.sync_params(pipeline, params, state)
    peak, model = read_resident("VmHWM") - before, sum(leaf.nbytes for leaf in params.values())
    if dist.get_rank() == 0:
        plan = pc.plan(pipeline, params, world=2, link=pc.Link("1gbit"))
        sizes = {"state": plan.state_bytes, "peak": peak, "planned peak": plan.peak_bytes}
        out.write_text(json.dumps({name: size / model for name, size in sizes.items()}))
    dist.destroy_process_group()


def compare_times(ours: Callable[[], object], baseline: Callable[[], object], repeats: int) -> dict[str, float]:
    """Return the median CPU seconds of both, called in turn, and their ratio."""
    samples = {ours: [], baseline: []}
    for function in [ours, baseline] * repeats:
        began = time.process_time()
        function()
        samples[function].append(time.process_time() - began)
    seconds, base = map(median, samples.values())
    return {"seconds": seconds, "baseline seconds": base, "ratio": seconds / base}


def time_local_step() -> dict[str, float]:
    model, pipeline = (
        torch.nn.ModuleList(torch.nn.Linear(16, 16, bias=False) for _ in range(20_000)),
        pc.recipes.diloco(),
    )
    state = pipeline.init(model) | {"step": 1}
    return compare_times(lambda: pc.sync_params(pipeline, model, state), lambda: list(model.parameters()), 15)


def time_plans() -> dict[str, float]:
    def plan(world: int) -> pc.Plan:
        return pc.plan(pc.parse("dense"), LLAMA, world=world, link=pc.Link("10gbit", latency="0.1ms"))

    return compare_times(lambda: plan(64), lambda: plan(1024), 3)


def main() -> None:
    if "RANK" in os.environ:
        measure_memory(sys.argv[1], Path(sys.argv[2]))
        return
    argparse.ArgumentParser(description=__doc__).parse_args()
    results = {"machine": machine("machine"), "memory": {}}
    for recipe in RECIPES:
        with tempfile.NamedTemporaryFile() as file:
            command = [sys.executable, "-m", __spec__.name, recipe, file.name]
            netlab.run_ranks(command, 2, None, 200, {"MALLOC_MMAP_THRESHOLD_": "65536"})  # freed memory is returned
            results["memory"][recipe] = json.load(file)
        print(recipe, results["memory"][recipe], flush=True)
    times = {"local step over one walk": time_local_step(), "plan for 64 over 1024 ranks": time_plans()}
    print(times)
    (RESULTS_DIR / "rounds_at_size.json").write_text(json.dumps(results | times, indent=1) + "\n")


if __name__ == "__main__":
    main()
