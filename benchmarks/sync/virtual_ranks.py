"""Time of a step under pc.vmap against the memory floor (one mean, copied to all ranks), and the start of pc.spmd."""

import ctypes
import json
import time
from functools import partial
from statistics import median

import torch

import ptcollect as pc
from benchmarks import RESULTS_DIR
from benchmarks.harness.figures import machine, ratio, table

M_TRIM_THRESHOLD, M_MMAP_MAX = -1, -4  # glibc's malloc.h
INT8 = pc.compress("int8")
CASES = [  # pipeline, ranks, repetitions
    (pc.ring_reduce(), 1000, 31),
    (pc.gossip_avg("ring"), 1000, 31),
    (pc.chain(INT8, pc.gossip_avg("ring")), 1000, 3),
    (pc.chain(pc.error_feedback(), pc.compress("topk"), pc.all_gather_avg()), 1000, 3),
    (pc.recipes.power_sgd(4), 1000, 3),
    (pc.chain(INT8, pc.ring_reduce()), 128, 3),
    (pc.chain(INT8, pc.all_to_all_avg()), 128, 3),
]


def measure(function):
    start = time.perf_counter()
    function()
    return time.perf_counter() - start


def compare_with_floor(sync, ranks, repetitions):
    x = torch.randn(ranks, 100, 100)
    contenders = partial(pc.vmap(sync.update), x, pc.vmap(sync.init)(x)), lambda: x.mean(0).expand_as(x).contiguous()
    _warm_up, *samples = [[measure(each) for each in contenders] for _ in range(repetitions + 1)]
    ours, floor = zip(*samples, strict=True)
    return {"pipeline": repr(sync), "ranks": ranks, "seconds": median(ours), "floors": ratio(ours, floor).median}


def main():
    torch.set_num_threads(1)
    results = {"machine": machine("machine")}
    results["spmd"] = {n: measure(partial(pc.spmd(pc.ring_reduce(), n), torch.ones(100))) for n in (8, 32)}
    # Reuse freed memory. Otherwise page faults are most of the floor, and hide the overhead above it.
    ctypes.CDLL(None).mallopt(M_MMAP_MAX, 0)
    ctypes.CDLL(None).mallopt(M_TRIM_THRESHOLD, 2**31 - 1)
    results["vmap"] = rows = [compare_with_floor(*case) for case in CASES]
    lines = [(r["pipeline"], str(r["ranks"]), f"{1e3 * r['seconds']:.0f}", f"{r['floors']:.2f}") for r in rows]
    print(table(("pipeline", "ranks", "ms", "times the floor"), lines))
    print("seconds for spmd to start, make a call and end, by ranks:", results["spmd"])
    (RESULTS_DIR / "virtual_ranks.json").write_text(json.dumps(results, indent=1) + "\n")
