"""Performance targets of `fast_links`: the time of each entry point with default settings, relative to a baseline."""

from __future__ import annotations

import functools
import random
import time
from collections import OrderedDict
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from benchmarks.harness.figures import ratio
from benchmarks.harness.hooks import call_without_preemption, launch, reduce_max
from benchmarks.harness.workloads import CAPS, build_contender, build_workload


class Race(NamedTuple):
    """A comparison of methods that are timed in turn on one workload, with limits on their time ratios."""

    workload: str
    limits: dict[str, float | None]
    """``"contender/baseline"`` -> the largest acceptable ratio of their times; None if it is only shown."""
    link: str = "loopback"
    ranks: int = 2


def _sweep_caps(workload: str, link: str, *pipelines: str) -> Race:
    return Race(workload, {f"ddp {pipeline} {cap}MiB/ddp": None for pipeline in pipelines for cap in CAPS}, link)


_SHOWN_CODECS = ("fp8", "stochastic", "topk", "low_rank", "sparse_loco")
_SQRT8: dict[str, float | None] = {"ddp sqrt8/ddp": None, "bare sqrt8/ddp": None}
RACES = {
    "sizes": [
        Race("small", {"call dense/all_reduce": None, "call int8/all_reduce": None}),
        Race("medium", {"call dense/all_reduce": 1.3, "call int8/all_reduce": None}),
        Race("large", {"call dense/all_reduce": 0.8, "donate dense/all_reduce": 0.7, "call int8/all_reduce": 1.05}),
    ],
    "calls": [
        Race(
            "model",
            {"call dense/all_reduce": 0.8, "call bf16/all_reduce": 0.7, "call int8/all_reduce": 1.1}
            | {"call int8/copy": 4.8, "sync_grads dense/by_hand": 0.5, "sync_grads int8/by_hand": 0.6},
        ),
        Race(
            "adapters", {"call dense/by_hand": 0.75, "sync_grads dense/by_hand": 1.1, "call unbucketed/by_hand": None}
        ),
    ],
    "steps": [
        Race(
            "model",
            {"ddp dense/ddp": 0.95, "ddp bf16/ddp": 0.95, "ddp int8/ddp": 1.0, "unused int8/ddp": 1.25}
            | {"bare dense/ddp": 1.0, "bare int8/ddp": 1.0, "bare/ddp": None}
            | _SQRT8,
        ),
        Race(
            "deep",
            {"ddp dense/ddp": None, "ddp int8/ddp": None, "bare dense/ddp": None, "bare int8/ddp": None} | _SQRT8,
        ),
    ],
    "shapes": [
        Race("tiny", {"ddp dense/ddp": None, "bare dense/ddp": None} | _SQRT8),
        Race("adapters", {"ddp dense/ddp": 1.2, "bare dense/ddp": 1.2} | _SQRT8),
        Race("channels_last", {"ddp dense/ddp": 1.4, "ddp int8/ddp": 1.2} | _SQRT8),
        # The float32 residual of "int8" alone takes a bfloat16 model to 1.17.
        Race("bfloat16", {"ddp dense/ddp": 1.05, "ddp int8/ddp": 1.3} | _SQRT8),
    ],
    "four": [
        Race("large", {"call dense/all_reduce": 0.8}, ranks=4),
        Race("model", {"ddp dense/ddp": 1.0, "ddp int8/ddp": 1.2}, ranks=4),
    ],
    "gbit": [
        Race("large", {"call int8/wire": 1.15, "wire/call int8": 1.0}, "1gbit"),  # a faster call has bypassed the link
        Race(
            "model",
            {"ddp sqrt8/fp16_hook": 0.68, "bare sqrt8/fp16_hook": 0.68}
            | {"ddp int8/fp16_hook": 0.7, "bare int8/fp16_hook": 0.7},
            "1gbit",
        ),
        Race("named", {"ddp dense/ddp": 1.08, "ddp int8/ddp": 0.9}, "1gbit"),
    ],
    "recipes": [
        Race(
            "few_layers",
            {"call int8/copy": 4.8, "call int2/copy": 7, "call fp4/copy": 7, "call diloco/copy": 8}
            | {"call demo/copy": 40, "call choco/copy": 40}
            | {f"call {name}/copy": None for name in _SHOWN_CODECS},
        )
    ],
    "caps": [
        _sweep_caps("model", "loopback", "dense", "int8"),
        _sweep_caps("model", "1gbit", "int8"),
        _sweep_caps("named", "1gbit", "dense", "int8"),
        _sweep_caps("few_layers", "200mbit", "int8"),
    ],
}
NAMES = {
    "numbered": [f"layer{i}" for i in range(12)],
    "as in GPT-2": ["wte", "wpe", *(f"h{i}" for i in range(10))],
    "encoder, decoder": [f"{half}{i}" for half in ("encoder", "decoder") for i in range(6)],
}
LEAST_SHARES = (0.25, 0.75)
"""The minimum fractions of a step's bytes that must be sent once 5 and 11 of 12 layers have their gradients."""
_CALLS_IN_SAMPLE = {"small": 20, "medium": 10, "tiny": 10}
_WARMUP = 3


def time_contenders(workload: str, names: list[str], repetitions: int) -> dict[str, list[float]]:
    """Time each synchronization method in `names` on `workload`, and return the slowest rank's seconds.

    The name ``"wire"`` is not measured: it gives the computed time to send the int8-encoded gradients at 1 Gbit/s.
    """
    model, shape = build_workload(workload)
    torch.manual_seed(1 + dist.get_rank())
    get_grads = functools.cache(lambda: {path: torch.randn_like(param) for path, param in model.named_parameters()})
    calls = {name: build_contender(name, model, shape, get_grads) for name in names if name != "wire"}
    seconds: dict[str, list[float]] = {name: [] for name in calls}
    order, count = random.Random(0), _CALLS_IN_SAMPLE.get(workload, 1)
    for _ in range(_WARMUP + repetitions):
        for name in order.sample(list(calls), len(calls)):
            start = time.perf_counter()
            for _ in range(count):
                calls[name]()
            seconds[name].append(round(reduce_max(time.perf_counter() - start) / count, 6))
    wire = 8e-9 * pc.codecs.int8().wire_bytes(sum(param.numel() for param in model.parameters()))
    return {name: seconds[name][_WARMUP:] if name in seconds else repetitions * [wire] for name in names}


def run_race(race: Race, repetitions: int) -> dict[str, list[float]]:
    """Launch the ranks for one comparison, and return each method's timing samples in seconds."""
    names = sorted({name for row in race.limits for name in row.split("/")})
    start = functools.partial(call_without_preemption, launch) if race.workload == "tiny" else launch
    return start(time_contenders, race.workload, names, repetitions, ranks=race.ranks, link=race.link, pins=False)


def compute_ratio(seconds: dict[str, list[float]], row: str) -> float:
    contender, baseline = row.split("/")
    return ratio(seconds[contender], seconds[baseline]).median


def report_race(race: Race, seconds: dict[str, list[float]]) -> bool:
    """Print the ratios of `race`, and return whether all are within their limits."""
    missed = False
    for row, limit in race.limits.items():
        figure = compute_ratio(seconds, row)
        verdict = "" if limit is None else f"   at most {limit}" + "   MISSED" * (figure > limit)
        missed |= limit is not None and figure > limit
        print(f"{race.workload:14}{race.link:10}{row:30}{figure:7.2f}{verdict}", flush=True)
    return not missed


def measure_shares_sent() -> dict[str, list[float]]:
    """Measure how much of a step's traffic is sent while backward is still running.

    Return the fraction of bytes sent after backward has finished 5 of the 12 layers, and after 11. `LEAST_SHARES` gives
    the targets. Each layer fills one bucket, and a sleep simulates its compute.
    """
    shares = {}
    for reducer in (pc.ring_reduce(), pc.all_reduce()):  # the second keeps program order, as all do on NCCL
        for label, names in NAMES.items():
            model = nn.Sequential(OrderedDict((name, nn.Linear(64, 64, bias=False)) for name in names))
            handle = pc.attach(pc.chain(pc.bucketize("16KiB"), reducer), model)
            sent = [_count_bytes_by_layer(model) for _ in range(_WARMUP)][-1]
            shares[f"{reducer}, {label}"] = [round(sent[layers] / sent[-1], 2) for layers in (5, 11)]
            handle.remove()
    return shares


def _count_bytes_by_layer(model: nn.Sequential) -> list[int]:
    """Run forward and backward; return the cumulative bytes sent as backward reaches each layer, then the total."""
    sent = []

    def compute(_: torch.Tensor) -> None:
        time.sleep(0.025)
        sent.append(traffic.bytes)

    with pc.traffic() as traffic:
        x = torch.ones(1, 64)
        for layer in model:
            (x := layer(x)).register_hook(compute)
        x.sum().backward()
    return [*sent, traffic.bytes]
