"""Tests that updating error-feedback residuals in place does not change the weights in random training runs.

ptcollect updates residuals in place for large models under DDP. Plain torch has no equivalent of a lossy codec, so the
reference is the same run with the model treated as small and with in-place updates disabled.
"""

from contextlib import nullcontext
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest

from ptcollect.stages.comm import residual as reuse
from tests.adapters.test_lifecycles import COUNT, SEED, split_batches
from tests.support import ranks
from tests.support.lifecycles.comparison import observe_runs
from tests.support.lifecycles.plan import make_plan
from tests.support.lifecycles.program import Program
from tests.support.lifecycles.reference import SAVES_MEMORY
from tests.support.lifecycles.search import draw_programs
from tests.support.lifecycles.strategies import RESIDUAL_PROGRAMS


def observe_and_count(rank, n, runs, may_reuse):
    """Execute the training runs `runs`; return their results, and how many steps updated residuals in place."""
    has_written, run_deferred = [], reuse.run_deferred

    def record(writes):
        has_written.append(bool(writes))
        run_deferred(writes)

    permission = nullcontext() if may_reuse else mock.patch.object(reuse.ResidualReuse, "owns", return_value=False)
    with permission, mock.patch.object(reuse, "run_deferred", record):
        return observe_runs(rank, n, runs), sum(has_written)


def assert_same_run(plan, large_run, small_run):
    for number, (large, small) in enumerate(zip(large_run, small_run, strict=True), 1):
        if any(SAVES_MEMORY in text for _, text in large.warnings):  # the residuals may restart
            assert any(event.name in ("discard", "skip_step") for event in plan.events[:number])
            return
        program = repr(Program(plan.setup, plan.events[:number]))
        assert large.warnings == small.warnings, program
        np.testing.assert_equal(large.weights, small.weights, err_msg=program)


@pytest.mark.parametrize(("start", "count"), split_batches(max(COUNT // 4, 12)))
def test_in_place_residual_updates_give_identical_weights(start, count):
    plans = [make_plan(program) for program in draw_programs(RESIDUAL_PROGRAMS, count, f"{SEED} {start}")]

    def observe(is_large):
        runs = [(replace(plan.setup, is_large=is_large), plan.events, False) for plan in plans]
        return ranks.run(2, observe_and_count, {"runs": runs, "may_reuse": is_large})

    for (large_runs, large_writes), (small_runs, small_writes) in zip(observe(True), observe(False), strict=True):
        assert large_writes > count
        assert small_writes == 0
        for plan, large_run, small_run in zip(plans, large_runs, small_runs, strict=True):
            assert_same_run(plan, large_run, small_run)
