"""Time the four functions of examples/plain_core.py beside the library's, with and without shared memory.

Two gloo ranks on one host average a transformer's float32 gradients. The contenders take turns. It takes under a
minute, and needs an idle machine but no root.
"""

from __future__ import annotations

import argparse
import os
from functools import partial
from statistics import median

import torch
import torch.distributed as dist

import ptcollect as pc
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import launch, save_result
from benchmarks.harness.ranks import Contender, gradients, leaves, time_in_turn, transformer
from examples import plain_core

Samples = dict[str, dict[str, list[float]]]
"""Seconds per call, by case and contender."""

LARGE, SMALL = transformer(18), transformer(1, width=32, vocabulary=384)
CASES = (
    (LARGE, "ring_reduce", "float32"),
    (LARGE, "ring_reduce", "bf16"),
    (LARGE, "all_to_all_avg", "bf16"),
    (SMALL, "ring_reduce", "float32"),
)
WIRES = {"float32": (torch.float32, pc.chain()), "bf16": (torch.bfloat16, pc.compress("bf16"))}
TITLES = {"plain": "Plain torch", "gloo": "Library, gloo", "shared": "Library, shared memory"}


def connect_group(*, shares_memory: bool) -> dist.ProcessGroup:
    """Return a new group of all ranks, after the first call, in which ptcollect chooses the group's transport."""
    os.environ["PTCOLLECT_SHARED_MEMORY"] = str(int(shares_memory))
    group = dist.new_group()
    pc.ring_reduce()(torch.ones(8), group=group)
    return group


def time_cases() -> Samples:
    groups = {"gloo": connect_group(shares_memory=False), "shared": connect_group(shares_memory=True)}
    samples = {}
    for shapes, reducer, wire in CASES:
        grads = {str(index): leaf for index, leaf in enumerate(leaves(gradients(shapes)))}
        dtype, codec = WIRES[wire]
        pipeline = pc.chain(pc.bucketize(), codec, getattr(pc, reducer)())
        calls = {"plain": plain_core.bucketize(plain_core.compress(dtype, getattr(plain_core, reducer)))}
        calls |= {key: partial(pipeline, group=group) for key, group in groups.items()}
        for call in calls.values():  # warm up
            call(grads)
        contenders = [Contender(key, TITLES[key], call) for key, call in calls.items()]
        seconds = time_in_turn(contenders, grads, seconds=10, rounds=21)
        megabytes = sum(grad.nbytes for grad in grads.values()) / 1e6
        samples[f"`{reducer}`, {wire}, {megabytes:.2g} MB"] = dict(zip(calls, seconds, strict=True))
    return samples


def format_calls(samples: Samples) -> str:
    rows = [[case, *(f"{1000 * median(seconds[key]):.1f}" for key in TITLES)] for case, seconds in samples.items()]
    return table(["Median call, ms", *TITLES.values()], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--save", action="store_true", help="update results/core_speed.json")
    args = parser.parse_args()
    samples = launch(time_cases)
    print(format_calls(samples))
    if args.save:
        save_result("core_speed", "calls", {"seconds": samples})
