"""The steps between two rounds, in which a pipeline only counts."""

from __future__ import annotations

from collections.abc import Collection

from ptcollect.foundation.state.formats import is_consolidated, read_step
from ptcollect.foundation.state.layout import State
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.schedule import Schedule


def count_quiet_steps(pipeline: Pipeline, steps: int) -> int:
    """Return how many of the last of `steps` steps were local."""
    return next((count for count in range(steps) if not pipeline.quiet(steps - 1 - count)), steps)


def skip_idle_step(pipeline: Pipeline, state: State | None) -> State | None:
    """Return the next state if this step only counts, and otherwise None. The first step checks its input."""
    step = read_step(state)
    if state is None or not step or not pipeline.is_idle(step) or is_consolidated(state):
        return None
    return {**state, "step": step + 1}


def sends_in_background(pipeline: Pipeline, step: int) -> bool:
    """Return whether `step` sends a fragment that a later step applies."""
    schedules = _list_schedules(pipeline) if pipeline.prefetches else ()
    return any(schedule.find_sent_fragment(step) is not None for schedule in schedules)


def find_send_step(pipeline: Pipeline, step: int) -> int:
    """Return the step that has sent the fragment which `step` applies, if it applies one."""
    return step - _find_delay(pipeline)


def are_in_one_round(pipeline: Pipeline, steps: Collection[int]) -> bool:
    """Return whether the counts `steps` are at most a round apart, as skipped steps can leave them."""
    return max(steps) - min(steps) < max(pipeline.period, 2)


def count_steps_to_sync(pipeline: Pipeline) -> int:
    """Return within how many steps a local update has gone through a round, including its own step."""
    return pipeline.period + _find_delay(pipeline)


def _find_delay(pipeline: Pipeline) -> int:
    return max((schedule.delay for schedule in _list_schedules(pipeline)), default=0)


def _list_schedules(pipeline: Pipeline) -> list[Schedule]:
    return [stage.round_schedule for stage in pipeline.all_stages() if stage.round_schedule is not None]


def count_unaveraged_steps(pipeline: Pipeline, steps: int) -> int:
    """Return how many of the last of `steps` steps have left the ranks with different weights."""
    if not all(reducer.consensus for reducer in pipeline.reducers()):
        return steps
    if any(schedule.fragments > 1 or schedule.delay for schedule in _list_schedules(pipeline)):
        return min(steps, count_steps_to_sync(pipeline) - 1)
    return count_quiet_steps(pipeline, steps)


def count_anchors(pipeline: Pipeline, state: State) -> int | None:
    """Return for how many leaves `state` holds global parameters; None if the pipeline keeps none."""
    found = [stage.get_global_weights(state[key]) for key, stage in pipeline.by_state_key.items()]
    counts = [len(weights) for weights in found if weights is not None]
    return sum(counts) if counts else None


def skip_to_step(pipeline: Pipeline, state: State, step: int) -> State:
    """Return an initial `state` with the schedule that it has at `step`, for plans: delayed fragments are in flight."""
    skipped = {**state, "step": step} if state else state
    for key, stage in pipeline.by_state_key.items():
        schedule = stage.round_schedule
        if schedule is not None and schedule.delay and stage.is_builtin:
            in_flight = range(max(step - schedule.delay, 0), step)
            sent_at = {schedule.find_sent_fragment(earlier): earlier for earlier in in_flight}
            fragments = state[key].get("fragment", {})
            sent = {path: sent_at.get(fragments.get(path, 0), -1) for path in state[key]["sent"]}
            skipped[key] = {**state[key], "sent": sent}
    return skipped
