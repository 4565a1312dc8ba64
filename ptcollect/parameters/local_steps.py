"""The steps between two rounds, in which a pipeline only counts."""

from __future__ import annotations

from ptcollect.parameters.local_sgd import LocalSgd
from ptcollect.parameters.streaming_diloco import StreamingDiLoCo
from ptcollect.stages.chain import Chain
from ptcollect.stages.partition import Partition
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.transform import Setting, Wrapped
from ptcollect.state.formats import is_consolidated, read_step
from ptcollect.state.layout import State


def is_idle(pipeline: Pipeline, step: int) -> bool:
    """Return whether `step` changes neither parameters nor state. A quiet step may: by a map, or by a delayed send."""
    match pipeline:
        case Wrapped(transform=LocalSgd() as stage):
            return stage.quiet(step)
        case Wrapped(transform=StreamingDiLoCo() as streaming):
            return streaming.quiet(step) and streaming.fragment_at(step) is None
        case Chain() | Partition() | Wrapped(transform=Setting()):
            return all(is_idle(child, step) for child in pipeline.children())
    return False


def count_idle_steps(pipeline: Pipeline, steps: int) -> int:
    """Return how many of the last of `steps` steps were idle."""
    return next((count for count in range(steps) if not is_idle(pipeline, steps - 1 - count)), steps)


def skip_idle_step(pipeline: Pipeline, state: State | None) -> State | None:
    """Return the next state if this step only counts, and otherwise None. The first step checks its input."""
    step = read_step(state)
    if state is None or not step or not is_idle(pipeline, step) or is_consolidated(state):
        return None
    return {**state, "step": step + 1}


def count_steps_to_sync(pipeline: Pipeline) -> int:
    """Return within how many steps a local update has gone through a round, including its own step."""
    delays = (stage.delay for stage in pipeline.all_stages() if isinstance(stage, StreamingDiLoCo))
    return pipeline.period + max(delays, default=0)


def count_unaveraged_steps(pipeline: Pipeline, steps: int) -> int:
    """Return how many of the last of `steps` steps have left the ranks with different weights."""
    reducers = list(pipeline.reducers())
    if not all(reducer.consensus for reducer in reducers):
        return steps
    streaming = [stage for stage in pipeline.all_stages() if isinstance(stage, StreamingDiLoCo)]
    if any(stage.fragments > 1 or stage.delay for stage in streaming):
        return min(steps, count_steps_to_sync(pipeline) - 1)
    return next((count for count in range(steps) if not pipeline.quiet(steps - 1 - count)), steps)


def count_anchors(pipeline: Pipeline, state: State) -> int | None:
    """Return for how many leaves `state` holds global parameters; None if the pipeline keeps none."""
    stages = [state[key] for key, stage in pipeline.by_state_key.items() if isinstance(stage, StreamingDiLoCo)]
    return sum(len(own.get("anchor") or own.get("own_anchor", ())) for own in stages) if stages else None


def skip_to_step(pipeline: Pipeline, state: State, step: int) -> State:
    """Return an initial `state` with the schedule that it has at `step`, for plans: delayed fragments are in flight."""
    skipped = {**state, "step": step} if state else state
    for key, stage in pipeline.by_state_key.items():
        if isinstance(stage, StreamingDiLoCo) and stage.delay:
            sent_at = {stage.fragment_at(earlier): earlier for earlier in range(max(step - stage.delay, 0), step)}
            fragments = state[key].get("fragment", {})
            sent = {path: sent_at.get(fragments.get(path, 0), -1) for path in state[key]["sent"]}
            skipped[key] = {**state[key], "sent": sent}
    return skipped
