"""Runs the parts of the report in order, shows the progress, and rewrites the report after each."""

from __future__ import annotations

import contextlib
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch

from benchmarks.report.environment import describe_environment, run_device_tests
from benchmarks.report.measurements import measure_rates, measure_steps
from benchmarks.report.prediction import predict_steps
from benchmarks.report.ranks import PartError, Ranks
from benchmarks.report.results import Comparison, Results, format_rates, format_report, format_seconds, summarize_error
from benchmarks.report.workload import Workload
from ptcollect.commands.diagnostics.finding import ranks as format_ranks
from ptcollect.foundation.files import write_file
from ptcollect.kernels.dispatch import describe_kernels


class Report:
    """Fills in `results`, and keeps the file `output` up to date. A part on ranks may take `timeout` seconds."""

    def __init__(self, results: Results, output: Path, timeout: float) -> None:
        self.results, self.output, self.timeout = results, output, timeout
        self._start = time.monotonic()

    def run_parts(self, tests: str | None) -> None:
        results, device_type = self.results, self.results.comparisons[0].layout.device_type
        with self._record_part("environment"):
            results.environment = describe_environment(device_type)
        for comparison in results.comparisons:
            with contextlib.closing(Ranks(comparison.layout, self.timeout)) as ranks:
                if comparison.layout.nodes == 1:
                    self._check_kernels(ranks)
                    self._predict_steps(ranks, comparison)
                self._compare_contenders(ranks, comparison)
        if tests:
            with self._record_part("device tests"):
                results.tests = run_device_tests(tests, device_type)
        results.is_complete = True
        self._write_file()

    def _check_kernels(self, ranks: Ranks) -> None:
        with self._record_part("start of the ranks"):
            kernels = self._run_on(ranks, describe_kernels)
            self.results.environment = f"{self.results.environment or ''}\nAvailable kernels: {kernels}"
            if kernels.startswith("eager"):
                self.results.notes.append(f"**Codecs run in {kernels}, so they are much slower than they can be.**")

    def _predict_steps(self, ranks: Ranks, comparison: Comparison) -> None:
        results = self.results
        with self._record_part("bandwidths"):
            results.rates = self._run_on(ranks, measure_rates)
            self._show(f"  {format_rates(results.rates)}")
        with self._record_part("step without synchronization"):
            results.compute = self._run_on(ranks, partial(measure_steps, results.workload, None))
            self._show(f"  {format_seconds(results.compute.seconds)} ms")
        if results.rates and results.compute and ranks.layout.device_type == "cuda":
            with self._record_part("predictions"):
                job = results.workload.count_params(), ranks.layout.ranks, median(results.compute.seconds)
                predict = partial(predict_steps, results.contenders, *job, results.rates)
                comparison.predictions = self._run_on(ranks, predict)

    def _compare_contenders(self, ranks: Ranks, comparison: Comparison) -> None:
        """Time half of the steps in order and half in reverse, so that a GPU that heats up favors no contender."""
        workload, contenders = self.results.workload, self.results.contenders
        first_half = replace(workload, repetitions=(workload.repetitions + 1) // 2)
        second_half = replace(workload, repetitions=workload.repetitions // 2)
        place = " on two nodes" if ranks.layout.nodes > 1 else ""
        passed = []
        for name, contender in contenders.items():
            with self._record_part(contender.title + place):
                self._time_contender(ranks, comparison, name, first_half)
                passed.append(name)
        for name in reversed(passed) if second_half.repetitions else ():
            with self._record_part(f"{contenders[name].title}{place}, again"):
                self._time_contender(ranks, comparison, name, second_half)

    def _time_contender(self, ranks: Ranks, comparison: Comparison, name: str, workload: Workload) -> None:
        contender = self.results.contenders[name]
        steps = self._run_on(ranks, partial(measure_steps, workload, contender))
        self._show(f"  {format_seconds(steps.seconds)} ms, relative error {steps.check.error:.2g}")
        earlier_seconds = comparison.steps[name].seconds if name in comparison.steps else []
        comparison.steps[name] = replace(steps, seconds=earlier_seconds + steps.seconds)
        if problem := steps.check.find_problem(contender.max_error):
            raise PartError(problem)

    def _run_on(self, ranks: Ranks, part: Callable[[torch.device], Any]) -> Any:
        answer = ranks.run(part, self.timeout)
        for warning in dict.fromkeys(text for _, text in answer.warnings):
            senders = format_ranks(rank for rank, text in answer.warnings if text == warning)
            if (note := f"Warning: {' '.join(warning.split())} ({senders})") not in self.results.notes:
                self.results.notes.append(note)
        return answer.result

    @contextlib.contextmanager
    def _record_part(self, title: str) -> Iterator[None]:
        """Announce a part, record its error instead of raising it, and rewrite the report."""
        self._show(f"{title} ...")
        try:
            yield
        except Exception as error:  # the other parts are still worth running
            text = str(error) if isinstance(error, PartError) else f"{error!r}\n{traceback.format_exc()}"
            self.results.errors[title] = text
            self._show(f"  FAILED. {summarize_error(text)}")
        self._write_file()

    def _write_file(self) -> None:
        write_file(self.output, format_report(self.results).encode())

    def _show(self, text: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self._start), 60)
        print(f"[{minutes}:{seconds:02}] {text}", flush=True)  # a notebook reads a pipe
