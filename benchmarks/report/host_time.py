"""The part "host": how long the host takes to queue a training step, and whether it waits for the GPU."""

from __future__ import annotations

import time

import torch

import ptcollect as pc
from benchmarks.report.contenders import CONTENDERS, HOOKS_BY_PRECISION
from benchmarks.report.results import UNSYNCHRONIZED, Verdict
from benchmarks.report.runner import PartRun
from benchmarks.report.verdicts import judge_kernels
from benchmarks.report.workload import Training, Workload
from ptcollect.measure.devices import read_clock, wait_for_ranks
from ptcollect.measure.gather import gather_json

_WARMUP_STEPS = 12  # DDP times its first ten steps, and the next one waits for those timers
_SLEEP_CYCLES = 800_000_000  # about 0.4 s


def measure_host(run: PartRun) -> None:
    workload = run.results.workload
    with run.attempt("host's time"):
        names = [UNSYNCHRONIZED, HOOKS_BY_PRECISION[workload.precision], "sqrt8"]
        run.results.host_seconds = run.call(_time_in_turns, workload, names)
    run.check("no wait for the GPU", _check_no_wait, 64 if workload.is_tiny else 300_000)
    run.check("kernels in use", judge_kernels)


def _time_in_turns(workload: Workload, names: list[str], device: torch.device) -> dict[str, list[float]]:
    """Return the host's seconds for each step of each contender, on the slowest rank.

    The contenders take turns, so that noise which lasts longer than a step slows all of them alike.
    """
    trainings = {name: Training(workload, CONTENDERS.get(name), device) for name in names}
    seconds: dict[str, list[float]] = {name: [] for name in names}
    for step in range(_WARMUP_STEPS + 2 * workload.repetitions):
        first = step % len(names)  # no contender always has the same place
        for name in names[first:] + names[:first]:
            seconds[name].append(_time_queueing(trainings[name]))
    seconds_by_rank = gather_json(seconds, device)
    slowest_seconds = {}
    for name in names:
        steps = zip(*(of_rank[name][_WARMUP_STEPS:] for of_rank in seconds_by_rank), strict=True)
        slowest_seconds[name] = [max(step) for step in steps]
    return slowest_seconds


def _time_queueing(training: Training) -> float:
    batch = training.draw_batch()
    torch.cuda.synchronize()  # the barrier must not overtake the previous step's transfers on another communicator
    wait_for_ranks(training.device)
    start = read_clock(training.device)
    training.compute_gradients(batch)
    training.update_weights()
    return time.perf_counter() - start


def _check_no_wait(leaf_size: int, device: torch.device) -> Verdict:
    """A stateless pipeline must return while the GPU is still busy, although it uploads tables of addresses."""
    pipeline = pc.chain(pc.bucketize(), pc.compress("sqrt8"), pc.average())
    leaves = [torch.randn(leaf_size, device=device) for _ in range(50)]
    for _ in range(3):  # the first call connects and compiles, and the second fills the allocator's cache
        torch.cuda.synchronize()
        wait_for_ranks(device)
        torch.cuda._sleep(_SLEEP_CYCLES)
        leaves[0].neg_()
        end_of_sleep = torch.cuda.current_stream().record_event()
        pipeline(leaves)
        has_waited = end_of_sleep.query()
    if any(gather_json(has_waited, device)):
        return Verdict(False, "A stateless pipeline returned only after the GPU had finished its earlier work.")
    return Verdict(True)
