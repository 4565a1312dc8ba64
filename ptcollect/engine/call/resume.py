"""Restores a rank's pipeline state from a per-rank state or a checkpoint, and reshards states to another world size."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ptcollect.foundation.state.checkpoint import (
    build_rank_state,
    common_part,
    own_part,
    unpack_checkpoint,
    zero_additive_entries,
)
from ptcollect.foundation.state.formats import claim_state, is_checkpoint, open_checkpoint, read_common, read_world_size
from ptcollect.foundation.state.layout import State, key_stage_states, order_stage_states
from ptcollect.foundation.value import whole_number
from ptcollect.migrations.states import migrate_stages
from ptcollect.stages.arguments import read_pipeline
from ptcollect.stages.pipeline import Pipeline

_MAX_RANKS = 1 << 20


def resolve_rank_state(
    pipeline: Pipeline, state: Any, rank: int, ranks: int, shard: str = "", *, warns: bool = True
) -> State:
    """Validate `state`, and return it as the per-rank state of `pipeline` for `rank` in a world of size `ranks`.

    `state` may be a checkpoint. `shard` names the model shard that this rank holds; "" means the whole model.

    Raises:
        PipelineError: the state belongs to another pipeline, rank or shard.
    """
    if not state:
        return pipeline.checked_state(state) if pipeline.stateful else {}
    if not isinstance(state, (dict, Mapping)):
        pipeline.checked_state(state)  # raises
    state = open_checkpoint(state, shard)
    if is_checkpoint(state):
        pipeline.checked_state(read_common(state))
        state = unpack_checkpoint(
            state,
            pipeline._saved_keepers,
            _init_empty_state(pipeline),
            rank,
            ranks,
            op=_find_reduce_op(pipeline),
            warns=warns,
        )
    return claim_state(pipeline.checked_state(state), rank, ranks, shard)


def migrate_state(pipeline: Pipeline, state: State) -> State:
    """Convert a saved per-rank state to the current format, skipping conversions that need the input tensors."""
    saved = order_stage_states(pipeline.state_names, pipeline.checked_state(state))
    return state | key_stage_states(
        pipeline.state_names, migrate_stages(saved, pipeline.by_state_key, pipeline.begin({}), ())
    )


def reshard(pipeline: Pipeline | str, states: Sequence[State], ranks: int) -> list[State]:
    r"""Convert the states of all ranks to another world size, redistributing the residuals without loss.

    .. math:: e'_q = \frac{n'}{n} \sum_{r \equiv q \, (\text{mod } n')} e_r

    This preserves the mean over the ranks of additive entries such as residuals, or their sum if the reducers compute
    sums.

    Args:
        pipeline: the pipeline of `states`, or its text; stages declare which entries are additive, see `Transform`.
        states: every rank's state, in rank order; left unchanged. After a permanent failure, those of the survivors.
        ranks: the new world size, from 1 to 2**20.

    Returns:
        A list of `ranks` states. Additive entries are rescaled, merged if the world size shrinks, and zero on new
        ranks. If the world size changes, gossip's estimates and push-sum restart from the next tree, since they depend
        on the topology. All other entries are copied from one of the old ranks.

    Raises:
        PipelineError: a state does not belong to `pipeline`.
        ValueError: `states` is empty or mixes different steps, or `ranks` is out of range.

    >>> import torch, ptcollect as pc
    >>> sync = pc.chain(pc.error_feedback(), pc.compress("bf16"), pc.ring_reduce())
    >>> states = [
    ...     {"step": 2, "error_feedback": {"residual": {"w": torch.tensor([float(r)])}}}
    ...     for r in range(4)
    ... ]
    >>> [
    ...     state["error_feedback"]["residual"]["w"].item()
    ...     for state in pc.reshard(sync, states, 2)
    ... ]
    [1.0, 2.0]
    """
    pipeline = read_pipeline("reshard", pipeline, states, takes="pipeline, states, ranks")
    whole_number("reshard(ranks)", ranks)
    if ranks > _MAX_RANKS:
        raise ValueError(f"reshard(ranks): expected at most {_MAX_RANKS:,} ranks, got {ranks:,}")
    if not states:
        raise ValueError("reshard: expected the states of all ranks, got none")
    for state in states:
        if pipeline.checked_state(state).get("step") != states[0].get("step"):
            raise ValueError(
                f"reshard: expected states from the same step, got step {states[0].get('step')} and step "
                f"{state.get('step')}; save the states of all ranks after the same step"
            )
    if not pipeline.stateful:
        return [{} for _ in range(ranks)]
    states = [migrate_state(pipeline, state) for state in states]
    keepers, first = pipeline._saved_keepers, _init_empty_state(pipeline)
    own, new = (
        [own_part(state, keepers) for state in states],
        own_part(zero_additive_entries(states[0], keepers), keepers),
    )
    common = {"step": states[0]["step"], **common_part(states[0], keepers)}
    before = read_world_size(states[0], len(states))
    return [
        build_rank_state(own[q::ranks] or [new], common, keepers, first, before, ranks, op=_find_reduce_op(pipeline))
        for q in range(ranks)
    ]


def _init_empty_state(pipeline: Pipeline) -> State:
    """Return the initial stage states of `pipeline` for a tree without parameters."""
    return key_stage_states(pipeline.state_names, pipeline.begin({}))


def _find_reduce_op(pipeline: Pipeline) -> str:
    return "sum" if any(reducer.result == "sum" for reducer in pipeline.reducers()) else "mean"
