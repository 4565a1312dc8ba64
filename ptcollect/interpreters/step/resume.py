"""The state that a rank goes on from: its own, its part of a checkpoint, or what other ranks have left."""

from __future__ import annotations

import copy
from collections.abc import Sequence

from ptcollect.foundation import deprecated
from ptcollect.foundation.state.checkpoint import common_part, of_rank, own_part, quiet, unpack_checkpoint
from ptcollect.foundation.state.formats import claim_state, is_checkpoint, open_checkpoint, read_common, read_world_size
from ptcollect.foundation.state.layout import State, named, unnamed
from ptcollect.foundation.state.migrations import migrate_stages
from ptcollect.foundation.value import whole_number
from ptcollect.stages.arguments import read_pipeline
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage import Stage

_MAX_RANKS = 1 << 20


def resumed(
    pipeline: Pipeline, state: State | None, rank: int, ranks: int, shard: str = "", *, warns: bool = True
) -> State:
    """`state` as that of `pipeline` on this rank of so many, which holds `shard` of the model ("": all of it).

    Raises:
        PipelineError: it is another pipeline's, another rank's, or that of another shard.
    """
    if not state:
        return pipeline.checked_state(state) if pipeline.stateful else {}
    state = open_checkpoint(state, shard)
    if is_checkpoint(state):
        pipeline.checked_state(read_common(state))
        state = unpack_checkpoint(
            state, find_keepers(pipeline), _first(pipeline), rank, ranks, op=_op(pipeline), warns=warns
        )
    return claim_state(pipeline.checked_state(state), rank, ranks, shard)


def find_keepers(pipeline: Pipeline) -> dict[str, Stage]:
    """Return the stages by state key, with the `merges` by which a checkpoint may treat their entries.

    DiLoCo's global parameters are the same on all ranks only if the results inside it are. Where custom code there
    does not declare that, each rank saves its own.
    """
    unproven = [
        each.wrapper
        for each in pipeline.walk()
        if each.wrapper is not None and any(stage.may_split_ranks for stage in each.children()[0].all_stages())
    ]
    keepers = dict(pipeline.by_state_key)
    for key, stage in keepers.items():
        if stage.works_on == "parameters" and stage in unproven:
            keepers[key] = copy.copy(stage)
            vars(keepers[key])["merges"] = {entry: merge for entry, merge in stage.merges.items() if merge != "same"}
    return keepers


def migrate_state(pipeline: Pipeline, state: State) -> State:
    """Return a rank state in today's layout, as far as that is possible without the leaves."""
    saved = unnamed(pipeline.state_names, pipeline.checked_state(state))
    return state | named(pipeline.state_names, migrate_stages(saved, pipeline.by_state_key, pipeline.begin({}), ()))


@deprecated.accept_no_pipeline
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
                f"reshard: the states differ: there are some of step {states[0].get('step')} and of step "
                f"{state.get('step')}; pass those of all ranks after the same step"
            )
    if not pipeline.stateful:
        return [{} for _ in range(ranks)]
    states = [migrate_state(pipeline, state) for state in states]
    keepers, first = find_keepers(pipeline), _first(pipeline)
    own, new = [own_part(state, keepers) for state in states], own_part(quiet(states[0], keepers), keepers)
    common = {"step": states[0]["step"], **common_part(states[0], keepers)}
    before = read_world_size(states[0], len(states))
    return [
        of_rank(own[q::ranks] or [new], common, keepers, first, before, ranks, op=_op(pipeline)) for q in range(ranks)
    ]


def _first(pipeline: Pipeline) -> State:
    """What its stages begin with where there are no parameters."""
    return named(pipeline.state_names, pipeline.begin({}))


def _op(pipeline: Pipeline) -> str:
    return "sum" if any(reducer.result == "sum" for reducer in pipeline.reducers()) else "mean"
