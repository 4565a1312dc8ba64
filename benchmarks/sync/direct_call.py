"""Time the direct call beside MPICH and gloo, on two CPU ranks of one host. Needs `pip install mpich mpi4py`.

Every contender computes the mean of one flat float32 tensor, with default settings and one thread. They take turns in
the same two processes, and a sample lasts until the slower rank returns. The exit code is 1 if a bound is missed.

A pipeline is called as `pipeline(x)`, and returns a new tensor. The peers allocate no result: they sum, and then divide
in place. gloo sums in place. MPICH is timed both in place and into a reused buffer, and the faster of the two counts.
MPICH and the pipelines use shared memory, and gloo uses TCP. The largest tensor is also passed to MPICH in slices that
fit a cache, as a program that is tuned for it would.
"""

from __future__ import annotations

import argparse
import importlib.util
import random
import shutil
import sys
import sysconfig
import time
from collections.abc import Callable, Mapping
from functools import partial
from itertools import product
from statistics import median
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

import ptcollect as pc
from benchmarks.cluster.bounds import Bound
from benchmarks.harness.figures import ratio, read_cpu_name, table
from benchmarks.harness.hooks import call_without_preemption, launch_with_mpi, reduce_max, save_result
from benchmarks.harness.ranks import gradients
from benchmarks.sync.core_speed import Samples

SIZES = {"40 KB": (10_000, 100), "1 MB": (250_000, 30), "100 MB": (25_000_000, 2)}
"""The elements of the tensor, and the consecutive calls in one sample."""
PIPELINES = ("dense", "sqrt8")
PEERS = ("MPICH", "MPICH, 1 MB slices", "gloo", "gloo, SCHED_BATCH")
SLICE = 250_000  # elements
LIMITS = {
    ("100 MB", "dense", "MPICH"): 0.65,
    ("100 MB", "sqrt8", "MPICH"): 0.65,
    ("40 KB", "dense", "gloo"): 2.5,
}
"""The largest acceptable ratio of times, by case, contender and baseline."""
INSTALL = f"This benchmark needs MPICH and mpi4py: {sys.executable} -m pip install mpich mpi4py"
WARMUP = 2
TOLERANCE = 0.02  # of a result's relative L2 error, which sqrt8 must meet too


def build_mpich_call(x: Tensor, out: Tensor) -> Callable[[], Tensor]:
    """Return a function that writes the mean of `x` to `out`, which may be `x`."""
    from mpi4py import MPI

    source, result = MPI.IN_PLACE if out is x else x.numpy(), out.numpy()
    world_size = dist.get_world_size()

    def average() -> Tensor:
        MPI.COMM_WORLD.Allreduce(source, result)
        np.divide(result, world_size, out=result)  # a call of NumPy costs less than one of torch
        return out

    return average


def build_sliced_call(x: Tensor) -> Callable[[], Tensor]:
    """Return a function that averages `x` in place, with one call of MPICH for each slice."""
    calls = [build_mpich_call(part, part) for part in x.split(SLICE)]

    def average() -> Tensor:
        for call in calls:
            call()
        return x

    return average


def average_with_gloo(x: Tensor, group: dist.ProcessGroup | None = None) -> Tensor:
    dist.all_reduce(x, group=group)
    return x.div_(dist.get_world_size())


def time_calls(calls: Mapping[str, Callable[[], object]], count: int, repetitions: int) -> dict[str, list[float]]:
    """Return the seconds per call on the slower rank. A sample is the mean of `count` consecutive calls."""
    seconds: dict[str, list[float]] = {name: [] for name in calls}
    order = random.Random(0)
    for _ in range(WARMUP + repetitions):
        for name in order.sample(list(calls), len(calls)):
            dist.barrier()
            start = time.perf_counter()
            for _ in range(count):
                calls[name]()
            seconds[name].append(round(reduce_max(time.perf_counter() - start) / count, 8))
    return {name: samples[WARMUP:] for name, samples in seconds.items()}


def time_tensor(numel: int, count: int, repetitions: int) -> dict[str, list[float]]:
    x = gradients({"x": (numel,)})["x"]
    copy = x.clone()
    calls = {name: partial(pc.parse(name), x) for name in PIPELINES}
    calls["gloo"] = partial(average_with_gloo, x.clone())
    calls["gloo, SCHED_BATCH"] = partial(average_with_gloo, x.clone(), call_without_preemption(dist.new_group))
    calls["MPICH, in place"] = build_mpich_call(copy, copy)
    calls["MPICH, reused buffer"] = build_mpich_call(x, torch.empty_like(x))
    if numel > SLICE:
        calls["MPICH, 1 MB slices"] = build_sliced_call(x.clone())
    mean = average_with_gloo(x.clone())
    for name, call in calls.items():
        is_close = torch.dist(call(), mean) <= TOLERANCE * mean.norm()
        if not is_close:
            raise RuntimeError(f"{name} did not return the mean of the ranks")
    seconds = time_calls(calls, count, repetitions)
    seconds["MPICH"] = min(seconds["MPICH, in place"], seconds["MPICH, reused buffer"], key=median)
    return seconds


def time_cases(cases: list[str], repetitions: int) -> dict[str, Any]:
    from mpi4py import MPI

    vendor, release = MPI.get_vendor()
    if vendor != "MPICH":
        raise RuntimeError(f"mpi4py loaded {vendor}. {INSTALL}")
    samples = {case: time_tensor(*SIZES[case], repetitions) for case in cases}
    MPI.Finalize()
    return {"seconds": samples, "mpich": ".".join(map(str, release))}


def list_bounds(samples: Samples) -> list[Bound]:
    return [
        Bound(f"{case}, {name} / {baseline}", ratio(samples[case][name], samples[case][baseline]).median, limit)
        for (case, name, baseline), limit in LIMITS.items()
        if case in samples
    ]


def format_calls(samples: Samples) -> str:
    """Tabulate each pipeline beside each of its baselines, with the bound of their ratio."""
    rows = []
    for case, name, baseline in product(samples, PIPELINES, PEERS):
        if baseline not in samples[case]:
            continue
        ours, theirs = samples[case][name], samples[case][baseline]
        times = [format_milliseconds(median(each)) for each in (ours, theirs)]
        limit = LIMITS.get((case, name, baseline), "")
        rows.append([case, f'`"{name}"`', baseline, *times, str(ratio(ours, theirs)), str(limit)])
    return table(["Tensor", "Pipeline", "Peer", "Pipeline, ms", "Peer, ms", "Ratio (quartiles)", "Bound"], rows, left=3)


def format_milliseconds(seconds: float) -> str:
    return f"{1000 * seconds:.0f}" if seconds >= 0.0099 else f"{1000 * seconds:#.2g}"


def find_mpiexec() -> str:
    """Return the path of MPI's launcher, or exit with advice if it or mpi4py is missing."""
    # pip puts it beside Python, which is on the PATH only in an activated environment.
    mpiexec = shutil.which("mpiexec", path=sysconfig.get_path("scripts")) or shutil.which("mpiexec")
    if mpiexec is None or importlib.util.find_spec("mpi4py") is None:
        sys.exit(INSTALL)
    return mpiexec


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repetitions", type=int, default=21)
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--only", nargs="+", choices=SIZES, default=list(SIZES))
    output.add_argument("--save", action="store_true", help="update results/direct_call.json")
    args = parser.parse_args()
    if args.repetitions < 1:
        parser.error("--repetitions must be at least 1")
    result = launch_with_mpi(find_mpiexec(), time_cases, args.only, args.repetitions)
    bounds = list_bounds(result["seconds"])
    print(read_cpu_name(), format_calls(result["seconds"]), *bounds, sep="\n")
    if args.save:
        save_result("direct_call", "calls", result)
    return int(not all(bound.is_met for bound in bounds))
