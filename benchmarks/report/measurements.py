"""What the ranks measure: the links, and the time, memory and gradients of a training step. All ranks call these."""

from __future__ import annotations

import contextlib
import gc
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from statistics import median
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.report.contenders import Contender
from benchmarks.report.workload import Training, Workload
from ptcollect.kernels import gpu, library
from ptcollect.kernels.launcher import Kernel
from ptcollect.measure.collectives import BusRates, measure_collectives
from ptcollect.measure.devices import read_clock, wait_for_ranks
from ptcollect.measure.gather import gather_json

WARMUP = 3  # Triton compiles, DDP rebuilds its buckets, and torch's PowerSGD starts at the third step
_REPEATS = 5


@dataclass(frozen=True)
class Rates:
    bus: BusRates
    memory: float
    """The bytes per second that a copy on the device reads and writes."""


@dataclass(frozen=True)
class Check:
    """How the synchronized gradients of one step compare with the exact mean."""

    error: float
    """The norm of the difference over the norm of the mean, on the worst rank."""
    is_equal: bool
    """Whether they are bitwise identical on all ranks."""
    launches: dict[str, int]
    """The launches of each of ptcollect's fused kernels in that step."""

    def find_problem(self, max_error: float) -> str:
        if not self.error < max_error:
            return f"The gradients have a relative error of {self.error:.2g}; expected less than {max_error:g}."
        return "" if self.is_equal else "The gradients differ between the ranks."


@dataclass(frozen=True)
class Steps:
    """The timed steps of a contender. Each figure is the largest among the ranks."""

    seconds: list[float]
    allocated_bytes: int
    """The peak in torch's CUDA allocator, like `reserved_bytes`; 0 on CPUs."""
    reserved_bytes: int
    check: Check | None


def measure_rates(device: torch.device) -> Rates:
    bus = measure_collectives([list(range(dist.get_world_size()))], _REPEATS, lambda items, _: items, device)
    source, target = torch.zeros(2, bus.bytes // 4, device=device)
    seconds = []
    for _ in range(_REPEATS):
        start = read_clock(device)
        target.copy_(source)
        seconds.append(read_clock(device) - start)
    return Rates(bus, 2 * source.nbytes / median(seconds))


def measure_steps(workload: Workload, contender: Contender | None, device: torch.device) -> Steps:
    """Time the steps of `contender`, and then check its gradients. With None, time the computation alone."""
    gc.collect()
    _reset_peaks(device)
    earlier_peaks = _read_peaks(device)  # what earlier parts have left
    training = Training(workload, contender, device)
    for _ in range(WARMUP - 1):
        _time_step(training)
    _reset_peaks(device)
    _, *seconds = (_time_step(training) for _ in range(1 + workload.repetitions))  # the first refills the cache
    peaks = [peak - earlier for peak, earlier in zip(_read_peaks(device), earlier_peaks, strict=True)]
    *seconds, allocated, reserved = map(max, zip(*gather_json([*seconds, *peaks], device), strict=True))
    return Steps(seconds, allocated, reserved, None if contender is None else _check_step(training))


def _time_step(training: Training) -> float:
    batch = training.draw_batch()
    wait_for_ranks(training.device)
    start = read_clock(training.device)
    training.compute_gradients(batch)
    training.update_weights()
    return read_clock(training.device) - start


def _reset_peaks(device: torch.device) -> None:
    if device.type == "cuda":
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()


def _read_peaks(device: torch.device) -> tuple[int, int]:
    return (torch.cuda.max_memory_allocated(), torch.cuda.max_memory_reserved()) if device.type == "cuda" else (0, 0)


def _check_step(training: Training) -> Check:
    """Take one more step, and compare its gradients with plain DDP's result: the float32 mean of the local ones.

    The local gradients come from the same backward pass, because attention on GPUs rounds differently in each pass.
    """
    params = list(training.model.parameters())
    sizes = [param.numel() for param in params]
    mean = torch.zeros(sum(sizes), device=training.device)
    for param, part in zip(params, mean.split(sizes), strict=True):

        def keep_local_gradient(grad: Tensor, part: Tensor = part) -> None:
            part.copy_(grad.flatten())

        param.register_hook(keep_local_gradient)
    with count_launches() as launches:
        training.compute_gradients(training.draw_batch())
        result = torch.cat([param.grad.flatten() for param in params])
        training.update_weights()
    dist.all_reduce(mean.div_(dist.get_world_size()))
    norm = mean.norm()
    error = (mean.sub_(result).norm() / norm).nan_to_num(torch.inf, torch.inf)
    dist.broadcast(first := mean.copy_(result), 0)
    verdicts = gather_json([float(error), bool(first.eq(result).all())], training.device)
    errors, matches = zip(*verdicts, strict=True)
    return Check(max(errors), all(matches), dict(launches))


@contextlib.contextmanager
def count_launches() -> Iterator[Counter[str]]:
    launches: Counter[str] = Counter()

    def count_calls(module: Any, function: str, language: str) -> Any:
        launch = getattr(module, function)

        def count_and_launch(kernel: Kernel | str, *args: Any) -> Any:
            launches[f"{language} {kernel if isinstance(kernel, str) else kernel.name}"] += 1
            return launch(kernel, *args)

        return mock.patch.object(module, function, count_and_launch)

    with count_calls(gpu, "launch", "Triton"), count_calls(library, "run_kernel", "C"):
        yield launches
