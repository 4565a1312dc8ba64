"""Saving and loading a state that the ranks of a node hold in slices; `foundation/state/slices.py` has the format."""

from __future__ import annotations

from torch import Tensor

from ptcollect.adapters.checkpoint import make_checkpoint
from ptcollect.adapters.handle import Handle
from ptcollect.adapters.model.replicas import combine_tensors
from ptcollect.adapters.parameters.slices import Slices, cut_slice
from ptcollect.engine.call.resume import resolve_rank_state
from ptcollect.engine.distributed.control import find_flags
from ptcollect.engine.distributed.process_groups import axes_of
from ptcollect.errors import warn_caller
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.formats import list_shards, read_shard
from ptcollect.foundation.state.layout import State, key_stage_states, nest_entries, order_stage_states
from ptcollect.foundation.state.slices import (
    Assembled,
    Keys,
    check_shape,
    list_entries,
    map_entries,
    move_slices_to_band,
    request_slices,
)
from ptcollect.migrations.states import migrate_stages
from ptcollect.reducers.broadcast import broadcast
from ptcollect.stages.chain import chain
from ptcollect.transforms.bucketize import bucketize

_CALLER = "handle.load_state_dict()"


def save_slices(handle: Handle, slices: Slices, params: Leaves, *, gather: bool, is_template: bool) -> State:
    """Return a checkpoint of the state of `handle`, which is sharded across the ranks of a node.

    It holds the full state if `gather` is set or this is the node's first rank, and otherwise only this rank's slices.
    """
    slot, state, options = handle.find_slot(""), handle.state, handle.run_options
    if gather is True:
        state = slices.join(state, params, options, handle._meter, to_host=True)
    elif slices.is_first and slices.mirror.stages:
        # It is one long slice, because all twins must write the same common entries to a folder.
        state = map_entries(slices.mirror.join_state(state), slices.locate(params), lambda _, x: x.reshape(-1))
    elif slices.is_first:
        warn_caller(
            f"this checkpoint holds only one slice of the state of {handle.pipeline.as_typed}, so it cannot resume "
            "all ranks exactly. The ranks of a node divide the state, and this rank lacks the other parts after "
            "loading a per-rank checkpoint or after a failed round; save on all ranks, or after the next round",
            RuntimeWarning,
        )
    state = {key: value for key, value in state.items() if key != "shard"}
    shared = slot._replace(is_distinct=False)  # under ZeRO, only the optimizers of twins differ
    checkpoint = make_checkpoint(handle.pipeline, state, lambda _: shared, options["group"], gather=gather)
    if gather:
        return request_slices(checkpoint, slot)
    return move_slices_to_band(checkpoint, slices.locate(params), slot, is_template=is_template)


def load_slices(
    handle: Handle, slices: Slices, params: Leaves, assembled: Assembled, *, warns: bool
) -> tuple[State, State]:
    """Load a checkpoint for a pipeline state that is sharded across the ranks of a node.

    Return this rank's slices of the state, and a host copy of the full tensors that they were cut from.

    Raises:
        PipelineError: it is the state of another pipeline, model or twin.
    """
    pipeline, slot, saved = handle.pipeline, handle.find_slot(""), assembled.checkpoint
    if list_shards(saved) or read_shard(saved):  # `handle.state`, or what `consolidate` has made of it
        return resolve_rank_state(pipeline, saved, slot.rank, slot.ranks, slices.shard, warns=warns), {}
    state = resolve_rank_state(pipeline, saved, slot.rank, slot.ranks, warns=warns)
    stages = migrate_stages(
        order_stage_states(pipeline.state_names, state), pipeline.by_state_key, pipeline.begin({}), params
    )
    places = {name: place for name, place in slices.locate(params).items() if name not in assembled.paths}

    def cut(keys: Keys, entry: Tensor) -> Tensor:
        check_shape(keys[-1], entry.shape, places[keys[-1]].shape)
        return cut_slice(entry, places[keys[-1]]).clone()  # a view would keep the whole entry alive

    state = state | key_stage_states(pipeline.state_names, stages)
    entries = list_entries(state, places)
    return map_entries(state, places, cut), nest_entries({keys: x.to("cpu", copy=True) for keys, x in entries.items()})


def restart_gaps(handle: Handle, slices: Slices | None, params: Leaves, assembled: Assembled, *, is_used: bool) -> bool:
    """Fill the slices of DiLoCo's global parameters that a checkpoint lacks with the model's current weights.

    Return whether any rank lacked a slice. All ranks must call this. Pass ``is_used=False`` if training has not
    started: the state will then be rebuilt from the weights anyway, so missing slices are not reported.
    """
    options, key = handle.run_options, next(iter(handle.pipeline.by_state_key))
    anchor = handle.pipeline.by_state_key[key].get_global_weights(handle.state[key]) or {}
    lacking = {name: params[name] for name in assembled.gaps if name in params}
    for name, weight in (lacking if slices is None else slices.cut(lacking)).items():
        for gap in assembled.gaps[name]:
            anchor[name].view(-1)[gap] = weight.detach().reshape(-1)[gap]
    # Between rounds the nodes have different weights, and they may have loaded different files.
    if has_gaps := bool(find_flags(_CALLER, {"has gaps": is_used and not assembled.is_complete}, options["group"])):
        entries = list_entries({key: handle.state[key]}, assembled.paths)
        copy = chain(bucketize(), *(broadcast(axis=axis) for axis in axes_of(options["group"])))
        combine_tensors(copy, {"/".join(keys): entry for keys, entry in entries.items()}, options, meter=handle._meter)
    if slices is not None:
        has_gaps = slices.ask_twins(_CALLER, has_gaps, options, handle._meter)
    if has_gaps:
        warn_caller(
            f"each rank of a node kept one slice of the state of {handle.pipeline.as_typed}, and the checkpoint of "
            f"step {handle.steps} lacks some slices, because not all ranks have saved theirs. The missing slices "
            "restart from the first rank's weights, with zero momentum and residuals. To resume exactly, call "
            "handle.state_dict() on all ranks and write the file on the first rank, or save with gather=False on all "
            "ranks; if the node layout has changed, load a gather=False checkpoint before the first step",
            RuntimeWarning,
        )
    return has_gaps
