"""`StepComparison`: alternates a job's own reduction with the pipeline in its first steps, and times both.

The ranks must choose the same reduction for each backward pass, and never communicate about it. So the choice depends
only on the sequence of passes that reach DDP's communication hooks on one process group. DDP itself needs that sequence
to be equal on all ranks, and repeats it on a rank that has run out of inputs. Optimizer steps, forward passes and
clocks can all differ between ranks, and play no part.

A step begins with the first bucket of a synchronized pass, once every module has had a pass in the step before. It thus
holds all of its own communication and all micro-batches, and in a GAN, all passes through the discriminator.
"""

from __future__ import annotations

import itertools
from contextlib import suppress
from multiprocessing.util import Finalize
from time import perf_counter
from typing import Any, NamedTuple

import torch

from ptcollect.engine.call.metrics import Meter
from ptcollect.foundation.leaves.events import get_current_stream, has_streams
from ptcollect.launcher.startup.sitecustomize import print_line
from ptcollect.launcher.verdict import FEWEST_STEPS, TimedStep, describe_comparison

WARM_UP_STEPS = 3  # these compile, plan and rebuild DDP's buckets
# The Thue-Morse sequence. It treats both alike if steps drift, or if every second or fourth one is longer.
BASELINE_TURNS = (True, False, False, True, False, True, True, False, False, True, True, False)
_MOST_RESTARTS = 2
_MOST_PASSES = 16  # in a step; a module that has had none of them is taken to have stopped training


class _Mark(NamedTuple):
    """The beginning of a timed step."""

    moment: Any
    """The host's clock, or an event on a device that runs behind the host."""
    sent: float
    """The bytes that both reductions have sent until then."""


class StepComparison:
    """The comparison for all DDP modules on one process group, which change their reduction together.

    Args:
        name: the pipeline, as the user has typed it.
        device: where the modules compute.
        reports: whether this rank times the steps and prints the result.
    """

    def __init__(self, name: str, device: torch.device, *, reports: bool) -> None:
        self.has_ended = False
        self._name = name
        self._device = device
        self._reports = reports
        self._step = 0
        self._restarts = 0
        self._meters: set[Meter] = set()
        """Those of all modules that have had a pass. A meter also identifies its module."""
        self._active_meters: set[Meter] = set()
        """Those of the modules for which a step waits."""
        self._passes_of_step: list[Meter] = []
        self._marks: list[_Mark] = []
        self._baseline_names: set[str] = set()
        self._baseline_bytes = 0.0
        if reports:  # unlike atexit, this also runs in a worker that multiprocessing has forked
            Finalize(None, self._report_early_end, exitpriority=0)

    def begin_pass(self, meter: Meter) -> bool:
        """Count a backward pass of the module that has `meter`, and return whether it uses the job's own reduction."""
        is_overdue = len(self._passes_of_step) >= _MOST_PASSES
        if is_overdue:
            self._active_meters = set(self._passes_of_step)
        has_changed = is_overdue or meter not in self._active_meters
        if has_changed and self._step >= WARM_UP_STEPS:
            self._restart()
        if self.has_ended:
            return False
        self._meters.add(meter)
        self._active_meters.add(meter)
        is_complete = self._active_meters.issubset(self._passes_of_step)
        if is_overdue:  # those passes have warmed the job up
            self._step = WARM_UP_STEPS - 1
        if is_complete or is_overdue:
            self._begin_step()
        self._passes_of_step.append(meter)
        turn = self._step - WARM_UP_STEPS
        return 0 <= turn < len(BASELINE_TURNS) and BASELINE_TURNS[turn]

    def count_baseline(self, name: str, sent: float) -> None:
        """Record that the job's own reduction, `name`, sends `sent` bytes."""
        self._baseline_names.add(name)
        self._baseline_bytes += sent

    def cancel(self, reason: str) -> None:
        """Use the pipeline from now on. All ranks must call this before the same pass."""
        if self._reports and not self.has_ended:
            print_line(f"{self._name} is not compared with the job's own reduction, because {reason}")
        self.has_ended = True

    def _restart(self) -> None:
        """Drop the steps so far, because other modules train now."""
        self._restarts += 1
        if self._restarts > _MOST_RESTARTS:
            self.cancel("the DDP modules that the job trains keep changing")
        self._step = 0
        self._passes_of_step.clear()
        self._marks.clear()

    def _begin_step(self) -> None:
        self._step += 1
        self._passes_of_step.clear()
        if self._reports and self._step >= WARM_UP_STEPS:
            sent = self._baseline_bytes + sum(meter.traffic.bytes for meter in self._meters)
            self._marks.append(_Mark(self._record_moment(), sent))
        if self._step == WARM_UP_STEPS + len(BASELINE_TURNS):
            self.has_ended = True
            if self._reports:
                self._report(self._marks)

    def _record_moment(self) -> Any:
        if not has_streams(self._device):
            return perf_counter()
        event = torch.get_device_module(self._device).Event(enable_timing=True)
        event.record(get_current_stream(self._device))
        return event

    def _report_early_end(self) -> None:
        if self.has_ended or not self._meters:
            return
        with suppress(RuntimeError):  # the job may have ended because its device failed
            # Waiting for a device could hang, if a peer has died.
            self._report([mark for mark in self._marks if isinstance(mark.moment, float) or mark.moment.query()])

    def _report(self, marks: list[_Mark]) -> None:
        baseline: list[TimedStep] = []
        pipeline: list[TimedStep] = []
        for (start, end), is_baseline in zip(itertools.pairwise(marks), BASELINE_TURNS, strict=False):
            steps = baseline if is_baseline else pipeline
            steps.append(TimedStep(_measure_seconds(start.moment, end.moment), end.sent - start.sent))
        if min(len(baseline), len(pipeline)) < FEWEST_STEPS:
            print_line(
                f"the job ended in step {self._step + 1}, too early to compare {self._name} with its own reduction; "
                f"run it for {WARM_UP_STEPS + len(BASELINE_TURNS) + 1} steps"
            )
            return
        for line in describe_comparison(" and ".join(sorted(self._baseline_names)), baseline, self._name, pipeline):
            print_line(line)


def _measure_seconds(start: Any, end: Any) -> float:
    if isinstance(start, float):
        return float(end - start)
    start.synchronize()
    end.synchronize()
    return float(start.elapsed_time(end)) / 1000
