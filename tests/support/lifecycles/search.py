"""Runs randomly generated training scenarios in batches, and uses Hypothesis to minimize a failing scenario."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial

import hypothesis
import pytest
from hypothesis import HealthCheck, Phase
from hypothesis.strategies import SearchStrategy

from tests.support.lifecycles.comparison import find_failures
from tests.support.lifecycles.plan import Plan, make_plan
from tests.support.lifecycles.program import Program


class Summary:
    """Counts the events, expected warnings and expected errors that the passing test programs have covered."""

    def __init__(self) -> None:
        self.programs = 0
        self.events, self.warnings, self.errors = Counter[str](), Counter[str](), Counter[str]()

    def add_plan(self, plan: Plan) -> None:
        self.programs += 1
        for event, prediction in zip(plan.events, plan.predictions, strict=True):
            self.events[f"{event.name}({', '.join(event.options)})"] += 1
            self.warnings.update(prediction.warnings)
            self.errors.update([" ".join(prediction.error).strip()] if prediction.error else [])

    def __str__(self) -> str:
        lines = [f"{self.programs} programs passed"]
        sections = {"events": self.events, "expected warnings": self.warnings, "expected errors": self.errors}
        for title, counts in sections.items():
            lines += [f"{counts.total()} {title}", *(f"{count:>9}  {kind}" for kind, count in counts.most_common())]
        return "\n".join(lines)


def check_programs(programs: list[Program], summary: Summary) -> None:
    """Run the training scenarios `programs` on real ranks, and fail the test if any differs from the reference.

    Scenarios with the same world size share a process group. If several fail, the shortest message is reported.
    """
    plans = [make_plan(program) for program in programs]
    if failures := list(filter(None, find_failures(plans))):
        pytest.fail(min(failures, key=len), pytrace=False)
    for plan in plans:
        summary.add_plan(plan)


def draw_programs(strategy: SearchStrategy[Program], count: int, seed: str) -> list[Program]:
    programs: list[Program] = []
    _run_hypothesis(strategy, count, seed, programs.append)
    return programs


def check_random_programs(strategy: SearchStrategy[Program], count: int, seed: str, summary: Summary) -> None:
    """Run `count` programs as a batch. If it fails, draw the same programs again and run them one by one to shrink."""
    try:
        check_programs(draw_programs(strategy, count, seed), summary)
    except pytest.fail.Exception as failure:
        message = str(failure)
    else:
        return
    _run_hypothesis(strategy, count, seed, partial(_check_alone, {}))
    pytest.fail(f"every program passes alone, but the batch fails: {message}", pytrace=False)


def _check_alone(failures: dict[str, str], program: Program) -> None:
    """Run one program, and fail the test if it differs from the reference.

    `failures` caches the outcomes, because many attempts to shrink lead to the same plan.
    """
    plan = make_plan(program)
    key = repr(Program(plan.setup, plan.events))
    if key not in failures:
        try:
            (failures[key],) = find_failures([plan])
        except pytest.fail.Exception as failure:
            failures[key] = f"{failure}\nin {key}"
    if failures[key]:
        pytest.fail(failures[key], pytrace=False)


def _run_hypothesis(strategy: SearchStrategy[Program], count: int, seed: str, check: Callable[[Program], None]) -> None:
    @hypothesis.seed(seed)
    @hypothesis.settings(
        max_examples=count,
        database=None,
        deadline=None,
        phases=(Phase.generate, Phase.shrink),
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    @hypothesis.given(strategy)
    def check_program(program: Program) -> None:
        check(program)

    check_program()
