"""Converts between a pipeline's flat tuple of stage states and the dict that `Transform.update` takes."""

from __future__ import annotations

from ptcollect.foundation.state.layout import StageStates, State
from ptcollect.stages.stage import Stage


def nest_state(transform: Stage, stage_states: StageStates) -> State:
    """Return the entries of `transform`, with the states of its inner pipeline under ``"inner"``."""
    if transform.stateful:
        own_state, inner_states = stage_states[0], stage_states[1:]
    else:
        own_state, inner_states = {}, stage_states
    if transform.keeps_inner_state:
        return dict(own_state)
    return {**own_state, "inner": inner_states}


def flatten_state(transform: Stage, state: State) -> StageStates:
    """Return the state of `transform`, if it has one, followed by those of its inner pipeline."""
    inner_states = tuple(state.get("inner", ()))
    if not transform.stateful:
        return inner_states
    own_state = {key: value for key, value in state.items() if key != "inner"}
    return own_state, *inner_states
