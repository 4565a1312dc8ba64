"""Measure the fixed overhead of a training step or a pipeline call on two real CPU ranks, using tiny payloads."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from statistics import median
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import ptcollect as pc
from benchmarks.harness.hooks import launch
from benchmarks.harness.workloads import average_by_hand, build_workload

REPETITIONS = 5


@contextmanager
def prepare_step(text: str | None, *, uses_ddp: bool = True, **options: Any) -> Iterator[Callable[[], None]]:
    """Yield a function that takes one training step on a model with 10,000 parameters."""
    model, shape = build_workload("tiny")
    if uses_ddp:
        model = nn.parallel.DistributedDataParallel(model)
    batch, optimizer = torch.randn(shape), torch.optim.SGD(model.parameters(), 1e-5)
    handle = pc.attach(text, model, optimizer, **options) if text else None

    def take_step() -> None:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()

    yield take_step
    if handle is not None:
        handle.remove()  # its guard would see the steps of the other contenders' optimizers


def prepare_call(average: Callable[[dict[str, Tensor]], object], leaves: int) -> AbstractContextManager[Any]:
    """Return a context manager that yields a function which calls `average` on `leaves` tensors of 24 KiB each."""
    return nullcontext(partial(average, {f"adapter{index}.weight": torch.randn(8, 768) for index in range(leaves)}))


def average_flattened(tree: dict[str, Tensor]) -> None:
    average_by_hand(list(tree.values()))


def average_each_leaf(tree: dict[str, Tensor]) -> None:
    works = [dist.all_reduce(leaf, async_op=True) for leaf in tree.values()]
    for leaf, work in zip(tree.values(), works, strict=True):
        work.wait()
        leaf.div_(dist.get_world_size())


CONTENDERS = {
    "tiny: DDP": partial(prepare_step, None),
    "tiny: dense": partial(prepare_step, "dense"),
    'tiny: dense, check="first"': partial(prepare_step, "dense", check="first"),
    "tiny: dense, plain module": partial(prepare_step, "dense", uses_ddp=False),
    "1 leaf: ring_reduce()": partial(prepare_call, pc.ring_reduce(), 1),
    "400 leaves: flattened by hand": partial(prepare_call, average_flattened, 400),
    "400 leaves: all_reduce of each": partial(prepare_call, average_each_leaf, 400),
    "400 leaves: dense": partial(prepare_call, pc.parse("dense"), 400),
    "400 leaves: ring_reduce()": partial(prepare_call, pc.ring_reduce(), 400),
}


def is_slow(name: str) -> bool:
    return name.startswith("400 leaves")


def time_contenders() -> dict[str, dict[str, float]]:
    """Return the median CPU time of all threads and the median wall time of each contender, in milliseconds."""
    cpu_ms, wall_ms = ({name: [] for name in CONTENDERS} for _ in range(2))
    for _ in range(REPETITIONS):
        for name, prepare in CONTENDERS.items():
            warmup, runs = (1, 1) if is_slow(name) else (10, 25)
            with prepare() as run:
                for _ in range(warmup):
                    run()
                cpu_start, wall_start = time.process_time(), time.perf_counter()
                for _ in range(runs):
                    run()
                cpu_ms[name].append(1e3 * (time.process_time() - cpu_start) / runs)
                wall_ms[name].append(1e3 * (time.perf_counter() - wall_start) / runs)
    return {name: {"cpu_ms": median(cpu_ms[name]), "wall_ms": median(wall_ms[name])} for name in CONTENDERS}


def count_library_calls() -> dict[str, dict[str, int]]:
    """Count the Python function calls inside ptcollect for each benchmarked configuration, grouped by subpackage.

    The counts cover one run, after a warm-up.
    """
    package, calls, calls_by_contender = f"{Path(pc.__file__).parent}{os.sep}", Counter(), {}

    def count_call(frame: FrameType, event: str, _: Any) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(package):
            calls[frame.f_code.co_filename.removeprefix(package).partition(os.sep)[0]] += 1

    threading.setprofile(count_call)  # reaches only threads that start later, so this needs ranks of its own
    sys.setprofile(count_call)
    for name, prepare in CONTENDERS.items():
        with prepare() as run:
            for _ in range(2 if is_slow(name) else 20):
                calls.clear()
                run()
            calls_by_contender[name] = dict(calls.copy().most_common())
    return calls_by_contender


def measure_fixed_cost() -> dict[str, dict[str, Any]]:
    """Return the CPU time, wall time and Python call counts of each configuration in `CONTENDERS`."""
    times, calls = (launch(function, pins=False, timeout=600) for function in (time_contenders, count_library_calls))
    return {name: {**times[name], "calls": sum(calls[name].values()), "by_folder": calls[name]} for name in CONTENDERS}
