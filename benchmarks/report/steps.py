"""The part "step": the gradients and memory of each contender's DDP step, and with a GPU for each rank, its time."""

from __future__ import annotations

from dataclasses import replace
from statistics import median

from benchmarks.report.markdown import format_rates, format_seconds
from benchmarks.report.measurements import measure_rates, measure_steps
from benchmarks.report.prediction import predict_steps
from benchmarks.report.ranks import PartError
from benchmarks.report.results import Comparison
from benchmarks.report.runner import PartRun
from ptcollect.kernels.dispatch import describe_kernels


def compare_steps(comparison: Comparison, run: PartRun) -> None:
    if run.layout.nodes == 1:
        _describe_kernels(run)
    if run.layout.shares_gpu:  # the ranks take turns on it, so times and rates would say nothing about a real job
        _measure_contenders(run, comparison, list(run.results.contenders), 1)
        return
    if run.layout.nodes == 1:
        _predict_steps(run, comparison)
    # Half of the steps are timed in order and half in reverse, so that a GPU that heats up favors no contender.
    repetitions = run.results.workload.repetitions
    passed_names = _measure_contenders(run, comparison, list(run.results.contenders), (repetitions + 1) // 2)
    if repetitions > 1:
        _measure_contenders(run, comparison, passed_names[::-1], repetitions // 2, ", again")


def _describe_kernels(run: PartRun) -> None:
    with run.attempt("start of the ranks"):
        kernels = run.call(describe_kernels)
        run.results.environment = f"{run.results.environment or ''}\nAvailable kernels: {kernels}"
        if kernels.startswith("eager"):
            run.results.notes.append(f"**Codecs run in {kernels}, so they are much slower than they can be.**")


def _predict_steps(run: PartRun, comparison: Comparison) -> None:
    results = run.results
    with run.attempt("bandwidths"):
        results.rates = run.call(measure_rates)
        run.show(f"  {format_rates(results.rates)}")
    with run.attempt("step without synchronization"):
        results.compute = run.call(measure_steps, results.workload, None)
        run.show(f"  {format_seconds(results.compute.seconds)} ms")
    if results.rates and results.compute and run.layout.device_type == "cuda":
        with run.attempt("predictions"):
            job = results.workload.count_params(), run.layout.ranks, median(results.compute.seconds)
            comparison.predictions = run.call(predict_steps, results.contenders, *job, results.rates)


def _measure_contenders(
    run: PartRun, comparison: Comparison, names: list[str], repetitions: int, suffix: str = ""
) -> list[str]:
    """Add `repetitions` steps of each contender in `names` to `comparison`, and return the names of those that pass."""
    workload = replace(run.results.workload, repetitions=repetitions)
    place = " on two nodes" if run.layout.nodes > 1 else ""
    passed_names = []
    for name in names:
        contender = run.results.contenders[name]
        with run.attempt(contender.title + place + suffix):
            steps = run.call(measure_steps, workload, contender)
            if run.layout.shares_gpu:
                comparison.steps[name] = replace(steps, seconds=[])
            else:
                run.show(f"  {format_seconds(steps.seconds)} ms, relative error {steps.check.error:.2g}")
                earlier_seconds = comparison.steps[name].seconds if name in comparison.steps else []
                comparison.steps[name] = replace(steps, seconds=earlier_seconds + steps.seconds)
            problem = steps.check.find_problem(contender.max_error)
            if problem:
                raise PartError(problem)
            passed_names.append(name)
    return passed_names
