"""Benchmark large models: peak memory of outer steps, local step time, bytes for stacked experts, and planning time.

Memory is the rise of rank 0's resident set above parameters and state, over the first two outer steps on 2 ranks, in
units of a model of 50M parameters in 96 leaves. Each recipe gets fresh processes, so reused buffers count. Planning is
timed on Llama 8B. Linux only.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

import torch

import ptcollect as pc
from benchmarks import RESULTS_DIR
from benchmarks.harness.figures import machine
from benchmarks.harness.hooks import launch

RECIPES = ("diloco(2)", "muloco(2)", "sparse_loco(2)", "noloco(2)", "streaming_diloco(8, delay=1)", "choco()")
CASES = [*((f"recipes.{each}", "float32") for each in RECIPES), ("int8", "bfloat16"), ("recipes.loco()", "bfloat16")]
LAYER = [(4096, 4096), (1024, 4096), (4096,), (14336, 4096)] * 2 + [(4096, 14336)]
LLAMA = {"embedding": (128256, 4096), "head": (128256, 4096), "norm": (4096,), "layers": [LAYER] * 32}


def read_resident(field: str) -> int:
    return int(re.search(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[1]) * 1024


def measure_memory(text: str, dtype: str) -> dict[str, float]:
    pipeline = pc.parse(text)
    for side in (8, 1024):  # the small model loads the code
        params = {f"w{i}": torch.ones(side, side // 2, dtype=getattr(torch, dtype)) for i in range(96)}
        state, update = pipeline.init(params), torch.randn(side, side // 2)
        Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM
        before = read_resident("VmRSS")
        for _ in range(2 * pipeline.period):
            for leaf in params.values():
                leaf += update
            state = pc.sync_params(pipeline, params, state)
    peak, model = read_resident("VmHWM") - before, sum(leaf.nbytes for leaf in params.values())
    plan = pc.plan(pipeline, params, world=2, link=pc.Link("1gbit"))
    return {"state": plan.state_bytes / model, "peak": peak / model, "planned peak": plan.peak_bytes / model}


def compare_experts() -> float:
    """Return the ratio of PowerSGD's bytes for 8 experts in one tensor to its bytes for 8 separate matrices."""
    experts = torch.randn(8, 256, 512)
    stacked, separate = (pc.simulate(pc.recipes.power_sgd(), [tree] * 2).bytes[0] for tree in (experts, list(experts)))
    return stacked / separate


def compare_times(ours: Callable[[], object], baseline: Callable[[], object], repeats: int) -> dict[str, float]:
    """Time `ours` and `baseline` in alternation; return the median CPU seconds of each, and their ratio."""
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
    argparse.ArgumentParser(description=__doc__).parse_args()
    results = {"machine": machine("machine"), "memory": {}}
    os.environ["MALLOC_MMAP_THRESHOLD_"] = "65536"  # so that freed tensors leave the resident set
    for text, dtype in CASES:
        row = results["memory"][f"{text}, {dtype}"] = launch(measure_memory, text, dtype)
        print(text, dtype, row, flush=True)
    results["stacked over separate experts"] = compare_experts()
    times = {"local step over one walk": time_local_step(), "plan for 64 over 1024 ranks": time_plans()}
    print(times, "experts:", results["stacked over separate experts"])
    (RESULTS_DIR / "rounds_at_size.json").write_text(json.dumps(results | times, indent=1) + "\n")


if __name__ == "__main__":
    main()
