"""Synchronization between sites, over links with long round trips and packet loss. Needs root and vde.

`latency` sends few bytes in many messages, `loss` sends dense gradients over a lossy link, `plan` compares predicted
and measured rounds, and `distilgpt2` trains with DiLoCo beside torchft. Each result updates results/long_links.json,
except with --small or --unshaped. The exit code is 1 if the two sites end with different parameters.

Links:
  latency           2 ranks, 200 Mbit/s, 200 ms round trip, BBR
  loss, distilgpt2  2 ranks, 100 Mbit/s, 80 ms round trip, 0.05 percent loss, Reno
  plan              4 ranks, 50 Mbit/s, 100 ms round trip, BBR

Predictions use the bandwidth and codec speeds measured before the rounds, with the round trip as the latency. The
nominal prediction uses the link's rate and no codec time.

DiLoCo contenders share the initial weights, data, four AdamW steps per round and the Nesterov outer step. Each uses a
lighthouse. A round runs from the last local step until both sites have the result; nothing overlaps it. The distance
between two contenders is the norm of the difference of their total updates over the norm of one, estimated from 64
random projections.

torchft runs twice: with one bucket, and with one all-reduce per parameter over 16 gloo connections. Its first round
includes connecting, so compare the later ones.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from functools import partial
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

import ptcollect as pc
from benchmarks import netlab
from benchmarks.convergence.finetune import download_model
from benchmarks.harness import ranks
from benchmarks.harness.distant import Distant
from benchmarks.harness.hooks import launch, reduce_max, save_result
from benchmarks.pages.distance import format_results
from benchmarks.sync import two_sites
from benchmarks.sync.plan_accuracy import measure_codecs, measure_link

LOSSY = Distant("100mbit", round_trip=80, loss=0.05, tcp="reno")
LINKS = {
    "latency": Distant("200mbit", round_trip=200, tcp="bbr"),
    "loss": LOSSY,
    "plan": Distant("50mbit", round_trip=100, tcp="bbr"),  # Reno backs off to a third of this rate
    "distilgpt2": LOSSY,
}
TOPK = pc.chain(pc.bucketize(), pc.compress(pc.codecs.topk(1 / 256, chunk=4096, values="int2")), pc.all_gather_avg())
RECIPES = {name: getattr(pc.recipes, name)(1) for name in ("diloco", "muloco", "sparse_loco")}
RECIPE_CODECS = (pc.codecs.int8(), pc.codecs.int2(), pc.codecs.topk(1 / 64, chunk=4096, values="int2"))


def time_call(call: Callable[[], object]) -> float:
    """Return the seconds from a barrier until the slowest rank returns."""
    dist.barrier()
    start = time.perf_counter()
    call()
    return reduce_max(time.perf_counter() - start)


def time_calls(calls: Mapping[str, Callable[[], object]], repetitions: int) -> dict[str, list[float]]:
    """Time the calls in turn, after one warm-up."""
    turns = [{name: time_call(call) for name, call in calls.items()} for _ in range(1 + repetitions)]
    return {name: [turn[name] for turn in turns[1:]] for name in calls}


def measure_latency(repetitions: int, small: bool) -> dict[str, Any]:
    """Time three latency-bound operations.

    They are top-k averaging of 400 MB, a ring reduction of 60 small tensors, and a 1 KiB all-reduce as the baseline.
    """
    matrices = {f"w{i}": torch.randn(2048, 1024) for i in range(2 if small else 48)}
    reduce_leaves = partial(pc.ring_reduce(), {f"w{i}": torch.randn(64) for i in range(60)})
    first_call = time_call(reduce_leaves)
    calls = {"all_reduce": partial(dist.all_reduce, torch.ones(256)), "topk": partial(TOPK, matrices)}
    seconds = time_calls({**calls, "leaves": reduce_leaves}, repetitions)
    return {"seconds": seconds, "first_call_adds": first_call - median(seconds["leaves"])}


def measure_loss(repetitions: int, small: bool) -> dict[str, Any]:
    """Time the "dense" pipeline and gloo's all-reduce on 16 MB, for the scenario with packet loss."""
    flat = torch.randn(100_000 if small else 4_000_000)
    leaves = [part.clone() for part in flat.chunk(16)]
    calls = {"all_reduce": partial(dist.all_reduce, flat), "dense": partial(pc.parse("dense"), leaves)}
    return {"seconds": time_calls(calls, repetitions), "bytes": flat.nbytes}


def time_rounds(pipeline: pc.Pipeline, shapes: ranks.Tree, repetitions: int) -> list[float]:
    """Time outer steps after one warm-up; each follows a parameter update that differs between ranks."""
    params = ranks.rebuild(shapes, map(torch.zeros, ranks.leaves(shapes)))
    state, seconds = pipeline.init(params), []

    def run_round() -> None:
        nonlocal state
        state = pc.sync_params(pipeline, params, state)

    for _ in range(1 + repetitions):
        for param, update in zip(ranks.leaves(params), ranks.leaves(ranks.gradients(shapes)), strict=True):
            param.add_(update, alpha=1e-3)
        seconds.append(time_call(run_round))
    return seconds[1:]


def measure_plan(repetitions: int, small: bool) -> dict[str, Any]:
    """Time outer steps on 30M parameters, and predict those times from the measured bandwidth and codec speeds."""
    shapes = ranks.transformer(1) if small else ranks.transformer(8, width=512, vocabulary=9400)
    rank, world, round_trip = dist.get_rank(), dist.get_world_size(), LINKS["plan"].round_trip / 1000
    neighbors = (rank + 1) % world, (rank - 1) % world
    measured = measure_link(*neighbors)
    speed = measure_codecs(*neighbors, 0.1 * measured["bandwidth"], RECIPE_CODECS)
    seconds = {name: time_rounds(recipe, shapes, repetitions) for name, recipe in RECIPES.items()}
    predicted, over_bytes = {}, {}
    for name, recipe in RECIPES.items() if rank == 0 else ():
        predict = partial(pc.plan, recipe, shapes, world=world, step=1)  # as timed: without the first round's checks
        predicted[name] = {
            "measured": predict(link=pc.Link(measured["bandwidth"], round_trip), codec_speed=speed).seconds,
            "nominal": predict(link=pc.Link(LINKS["plan"].rate, round_trip)).seconds,
        }
        large = pc.plan(recipe, "10M" if small else "350M", world=8, link=pc.Link("1gbit", latency="100ms"))
        over_bytes[name] = large.seconds / (8 * max(large.bytes) / 1e9)
    inputs = {"measured_link": measured, "codec_speed": speed}
    return {"seconds": seconds, "predicted": predicted, "350M_over_bytes": over_bytes, **inputs}


def run_section(section: str, link: Distant, args: argparse.Namespace) -> Iterator[tuple[str, dict[str, Any]]]:
    """Run one section of the benchmark, and yield (key, result) pairs; each result comes from new processes."""
    if section == "distilgpt2":
        download_model()
        options = {"link": link, "pins": False, "timeout": (args.rounds + 1) * two_sites.TIMEOUT_SECONDS}
        for name in args.contenders:
            yield f"{section}, {name}", launch(two_sites.train, name, args.rounds, args.small, **options)
    else:
        function, world = {"latency": (measure_latency, 2), "loss": (measure_loss, 2), "plan": (measure_plan, 4)}[
            section
        ]
        yield section, launch(function, args.repetitions, args.small, ranks=world, link=link, pins=False)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=LINKS, default=list(LINKS))
    parser.add_argument("--repetitions", type=int, default=3, help="timed calls after the warm-up (default 3)")
    parser.add_argument("--rounds", type=int, default=2, help="DiLoCo rounds of distilgpt2 (default 2)")
    parser.add_argument("--contenders", nargs="+", choices=two_sites.CONTENDERS, default=list(two_sites.CONTENDERS))
    parser.add_argument("--small", action="store_true", help="use small tensors and models, as a smoke test")
    parser.add_argument("--unshaped", action="store_true", help="use 10 Gbit/s without delay or loss, as a smoke test")
    args = parser.parse_args()
    if min(args.repetitions, args.rounds) < 1:
        parser.error("--repetitions and --rounds must be at least 1")
    netlab.exit_on_sigterm()
    os.environ.setdefault("RUST_LOG", "error")  # torchft logs every request
    results = {}
    for section in args.only:
        link = Distant("10gbit", tcp="reno") if args.unshaped else LINKS[section]
        for key, result in run_section(section, link, args):
            results[key] = {**result, "link": asdict(link)}
            print(f"{key}: {result['seconds']}", flush=True)
            if not (args.small or args.unshaped):
                save_result("long_links", key, results[key], link.tcp)
    print(format_results(results))
    return int(not all(result.get("sites_agree", True) for result in results.values()))
