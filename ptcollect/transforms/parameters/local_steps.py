"""Count and skip the local steps between two communication rounds, in which a pipeline only advances its counter."""

from __future__ import annotations

from collections.abc import Collection

from ptcollect.foundation.state.formats import is_consolidated, read_step
from ptcollect.foundation.state.layout import State
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.schedule import Schedule


def count_quiet_steps(pipeline: Pipeline, steps: int) -> int:
    """Return the number of consecutive local steps at the end of the first `steps` steps."""
    return next((count for count in range(steps) if not pipeline.quiet(steps - 1 - count)), steps)


def skip_idle_step(pipeline: Pipeline, state: State | None) -> State | None:
    """Return the state with its step counter advanced if this step has nothing else to do; otherwise None.

    The first step is never skipped, because it validates its input.
    """
    step = read_step(state)
    if state is None or not step or not pipeline.is_idle(step) or is_consolidated(state):
        return None
    return {**state, "step": step + 1}


def sends_in_background(pipeline: Pipeline, step: int) -> bool:
    """Return whether `pipeline` starts a background send at `step`, whose result is applied at a later step."""
    schedules = _list_schedules(pipeline) if pipeline.prefetches else ()
    return any(schedule.find_sent_fragment(step) is not None for schedule in schedules)


def find_send_step(pipeline: Pipeline, step: int) -> int:
    """Return `step` minus the pipeline's delay: an update that is applied at `step` was sent at the returned step."""
    return step - find_delay(pipeline)


def are_in_one_round(pipeline: Pipeline, steps: Collection[int]) -> bool:
    """Return whether the step counters `steps` are at most one round apart, as they can be after skipped steps."""
    return max(steps) - min(steps) < max(pipeline.period, 2)


def count_steps_to_sync(pipeline: Pipeline) -> int:
    """Return the maximum number of steps until a local update is synchronized, including the step that made it."""
    return pipeline.period + find_delay(pipeline)


def find_delay(pipeline: Pipeline) -> int:
    """Return the most steps between sending an update and applying it."""
    return max((schedule.delay for schedule in _list_schedules(pipeline)), default=0)


def _list_schedules(pipeline: Pipeline) -> list[Schedule]:
    return [stage.round_schedule for stage in pipeline.all_stages() if stage.round_schedule is not None]


def count_unaveraged_steps(pipeline: Pipeline, steps: int) -> int:
    """Return how many of the most recent steps, out of `steps`, are not yet fully averaged across the ranks."""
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
    """Fast-forward an initial `state` to `step` for planning, and mark delayed fragments as in flight."""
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
