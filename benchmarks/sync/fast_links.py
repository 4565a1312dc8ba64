"""Compare step time and peak memory on fast links with DDP and torch's hooks. Shaped links need root.

The model is a transformer with 101 MB of gradients and a batch of 16 tokens, so synchronization dominates the step.
Contenders take turns, and a ratio is the median of the ratios within repetitions. The exit code is 1 if a figure
misses its target in `targets.py`.

A sample lasts until the slowest rank returns. Emulated links use TCP Reno, because single steps vary more with BBR.
The manual shows the scenarios `steps` and `shapes`. The others are for comparing two commits; `caps` sweeps the size of
the buckets. Costs that can be counted instead of timed are asserted in tests/laws/test_cost_guard.py.
"""

from __future__ import annotations

import argparse
import operator
import time
from collections.abc import Callable, Mapping
from functools import partial
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from benchmarks.harness.figures import ratio
from benchmarks.harness.hooks import (
    PIPELINES,
    TORCH_HOOKS,
    launch,
    read_peak_bytes,
    reduce_max,
    reset_peak_bytes,
    save_result,
    wrap_in_ddp,
)
from benchmarks.sync import targets

STEPS = {
    "loopback": {},
    "2500mbit": {"link": "2500mbit"},
    "1gbit": {"link": "1gbit"},
    "4ranks": {"ranks": 4},
    "2threads": {"threads": 2},
}
CODECS = (*map(pc.codecs.by_name, ("int8", "int4", "bf16", "fp16", "sign")), pc.codecs.topk(1 / 64, chunk=4096))
WARMUP = 3  # DDP rebuilds its buckets, and torch's PowerSGD starts at the third step


def build_step(hook: str) -> tuple[Callable[[], None], int]:
    """Return a function that takes one SGD step, and the size of its gradients in bytes.

    `hook` is a name for `wrap_in_ddp`.
    """
    torch.manual_seed(0)
    layers = [nn.TransformerEncoderLayer(512, 8, 2048, 0.0, norm_first=True) for _ in range(8)]
    ddp = wrap_in_ddp(nn.Sequential(*layers), hook)
    batch = torch.randn(dist.get_world_size(), 16, 1, 512)[dist.get_rank()]
    optimizer = torch.optim.SGD(ddp.parameters(), 1e-4)

    def step() -> None:
        optimizer.zero_grad()
        ddp(batch).square().mean().backward()
        optimizer.step()

    return step, sum(param.nbytes for param in ddp.parameters())


def time_in_turns(calls: Mapping[str, Callable[[], object]], repetitions: int) -> dict[str, list[float]]:
    """Return the seconds of each call on the slowest rank."""
    seconds: dict[str, list[float]] = {name: [] for name in calls}
    for _ in range(WARMUP + repetitions):
        for name, call in calls.items():
            start = time.perf_counter()
            call()
            seconds[name].append(round(reduce_max(time.perf_counter() - start), 6))
    return {name: samples[WARMUP:] for name, samples in seconds.items()}


def time_steps(hooks: list[str], repetitions: int) -> dict[str, list[float]]:
    return time_in_turns({hook: build_step(hook)[0] for hook in hooks}, repetitions)


def time_codecs(repetitions: int) -> dict[str, list[float]]:
    """Time each codec on 96 MiB in pieces of 4 MiB, with a copy and torch's 8-bit packing as baselines."""
    pieces, copies, key = torch.randn(24, 1 << 20), torch.zeros(24, 1 << 20), pc.codecs.Key(0, "", 0, 0)

    def apply_to_pieces(function: Callable[[torch.Tensor], object]) -> None:
        for piece in pieces:
            function(piece)

    encoders = {repr(codec): partial(codec.encode, key=key) for codec in CODECS}
    encoders["embedding_bag_byte_prepack"] = lambda x: torch.ops.quantized.embedding_bag_byte_prepack(x.view(-1, 256))
    calls = {name: partial(apply_to_pieces, encode) for name, encode in encoders.items()}
    return time_in_turns({"copy": lambda: list(map(torch.Tensor.copy_, copies, pieces)), **calls}, repetitions)


def measure_peak(hook: str) -> float:
    """Return the peak resident memory of five warm steps, including shared pages, divided by the gradients' size."""
    step, size = build_step(hook)
    for i in range(WARMUP + 5):
        if i == WARMUP:
            reset_peak_bytes()
        step()
    return read_peak_bytes() / size


def format_times(seconds: Mapping[str, list[float]]) -> str:
    baselines = [name for name in ("copy", *TORCH_HOOKS) if name in seconds]
    return "\n".join(
        f"{name:32}{1000 * median(samples):8.1f} ms"
        + "".join(f"{ratio(samples, seconds[other]).median:8.2f} x {other}" for other in baselines)
        for name, samples in seconds.items()
    )


def run_scenario(scenario: str, hooks: list[str], repetitions: int) -> tuple[dict[str, Any], bool]:
    """Measure and print one scenario; return its results, and whether it meets its targets."""
    if scenario in targets.RACES:
        races = targets.RACES[scenario]
        seconds = [targets.run_race(race, repetitions) for race in races]
        return {"races": seconds}, all(list(map(targets.report_race, races, seconds)))
    if scenario == "order":
        shares = launch(targets.measure_shares_sent)
        print(*(f"{name:34}{each}" for name, each in shares.items()), sep="\n")
        return {"shares": shares}, all(all(map(operator.ge, each, targets.LEAST_SHARES)) for each in shares.values())
    if scenario == "memory":
        peaks = {hook: launch(measure_peak, hook) for hook in dict.fromkeys(["ddp", *hooks])}
        print(above_ddp := {hook: round(peak - peaks["ddp"], 2) for hook, peak in peaks.items()})
        return {"above_ddp": above_ddp}, True
    if scenario == "codecs":
        samples = launch(time_codecs, repetitions, ranks=1)
    else:
        samples = launch(time_steps, hooks, repetitions, **STEPS[scenario])
    print(format_times(samples))
    return {"seconds": samples}, True


def main() -> int:
    scenarios, hooks = [*STEPS, "codecs", "memory", *targets.RACES, "order"], [*TORCH_HOOKS, *PIPELINES]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=scenarios, default=scenarios)
    parser.add_argument("--hooks", nargs="+", choices=hooks, default=hooks)
    parser.add_argument("--repetitions", type=int, default=11)
    parser.add_argument("--save", action="store_true", help="update results/fast_links.json")
    args = parser.parse_args()
    all_met = True
    for scenario in args.only:
        print(scenario, flush=True)
        result, is_met = run_scenario(scenario, args.hooks, args.repetitions)
        all_met &= is_met
        if args.save:
            save_result("fast_links", scenario, result)
    return int(not all_met)
