"""The part "link": the time to transfer a model's gradients over NCCL's sockets, behind a rate limit."""

from __future__ import annotations

import gc
from dataclasses import replace

import torch

from benchmarks.report.contenders import CONTENDERS, HOOKS_BY_PRECISION, SQRT_CODECS
from benchmarks.report.rate_limit import limit_loopback
from benchmarks.report.results import LINK_BITS_PER_SECOND, LINK_TOKENS
from benchmarks.report.runner import PartRun
from benchmarks.report.verdicts import judge_kernels
from benchmarks.report.workload import Training, Workload
from ptcollect.measure.devices import read_clock, wait_for_ranks
from ptcollect.measure.gather import gather_json

_WARMUP_STEPS = 2  # the first connects and compiles, and DDP rebuilds its buckets in the second
_TIMED_STEPS = 3


def measure_link(run: PartRun) -> None:
    try:
        # The ranks start with the first call, and so inherit this thread's new network.
        limit_loopback(2 * LINK_BITS_PER_SECOND // 8)  # both directions pass the one token bucket
    except OSError as error:
        run.results.skipped[run.name] = str(error)
        return
    workload = replace(run.results.workload, tokens=LINK_TOKENS)
    for name in (HOOKS_BY_PRECISION[workload.precision], *SQRT_CODECS):
        with run.attempt(f"transfer of {CONTENDERS[name].title}"):
            run.results.transfer_seconds[name] = run.call(_time_transfers, workload, name)
    run.check("kernels in use", judge_kernels)


def _time_transfers(workload: Workload, name: str, device: torch.device) -> list[float]:
    """Return the seconds until the slowest rank has its synchronized gradients, for each step."""
    gc.collect()  # frees the previous contender's model
    training = Training(workload, CONTENDERS[name], device)
    seconds = []
    for _ in range(_WARMUP_STEPS + _TIMED_STEPS):
        batch = training.draw_batch()
        wait_for_ranks(device)
        start = read_clock(device)
        training.compute_gradients(batch)
        seconds.append(read_clock(device) - start)
        training.update_weights()
    return [max(step) for step in zip(*gather_json(seconds[_WARMUP_STEPS:], device), strict=True)]
