"""Defines the three forms of pipeline state and the format version. Only this package distinguishes the forms.

* A **rank state** is what `init` and `update` return: ``{"step": int, stage: {...}}``. It names its owner with
  ``"rank"`` and ``"ranks"`` if it differs between ranks, and with ``"shard"`` if the model is sharded.
* A **checkpoint** is what `consolidate` returns: ``{"step", "ranks", "common": (entries, header), "rank0": ...}``.
* A **sharded checkpoint** maps names such as ``"shard 0 of 2 (fsdp)"`` to checkpoints.

`torch.distributed.checkpoint` fails on a key that a folder lacks, but loads a tuple as one value. So the version is in
the header inside ``"common"``, and a new format must not add a key at the top.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import optree

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.tree import NAMESPACE
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.slots import move_from_band

FORMAT = 9
"""The format that is written. Earlier ones are read too: 0 has rank states only, 1 has no header, 2 has no options in
the header, no bands (see `slots.py`) and another layout of replicas (see `replicas.py`), 3 has only residuals of
whole leaves under FSDP2 (see `partial.py`), 4 has them under DDP (see `spans.py`), with DiLoCo's whole state, and 5 has
no origin in the state of `rounds` (see `elastic/identity.py`), no id of the save in a framework's parts, and no
samples of the weights in its replicas. Format 7 changed only pickles (see `adapters/ddp/pickling.py`).
Up to 7, those samples have another layout (see `migrations/edits.py`), and the state of `rounds` has none.
Format 8 has only 64 samples of each parameter, and none of each row."""

ANY = -1
"""The ``"rank"`` of a state that every rank accepts, such as the initial one, or its ``"ranks"`` at any world size.

The keys are there so that `torch.distributed.checkpoint`, which loads only the keys of its template, loads the owner.
"""

_MARKS = frozenset(["rank", "ranks", "shard"])
_SHARD_PREFIX = "shard "


def is_checkpoint(state: State) -> bool:
    """Return whether `state` is a checkpoint of a whole model or of one shard."""
    return isinstance(state.get("common"), (tuple, list))


def list_shards(state: Mapping[Any, Any]) -> list[str]:
    """Return the names of the shards in a sharded checkpoint; none for the other forms."""
    return [key for key in state if isinstance(key, str) and key.startswith(_SHARD_PREFIX)]


def is_consolidated(state: State | None) -> bool:
    """Return whether `state` is a checkpoint, sharded or not."""
    return isinstance(state, Mapping) and (is_checkpoint(state) or bool(list_shards(state)))


def read_header(checkpoint: State) -> State:
    """Return the format of a checkpoint and the options of its stages; empty for format 1."""
    header: State = checkpoint["common"][1] if len(checkpoint["common"]) > 1 else {}
    return header


def extend_header(checkpoint: State, entries: State) -> State:
    """Return a checkpoint, sharded or not, with further `entries` in its header. Any other state is unchanged."""
    if is_checkpoint(checkpoint):
        return checkpoint | {"common": (checkpoint["common"][0], read_header(checkpoint) | entries)}
    return checkpoint | {shard: extend_header(checkpoint[shard], entries) for shard in list_shards(checkpoint)}


def find_in_header(state: State, key: str) -> Any:
    """Return the header entry `key` of a checkpoint, sharded or not; None if `state` has no such entry."""
    if is_checkpoint(state):
        return read_header(state).get(key)
    return next((find_in_header(state[shard], key) for shard in list_shards(state)), None)


def check_format(state: State) -> None:
    """Raise a PipelineError if a newer release wrote `state`."""
    version = (read_header(state) if is_checkpoint(state) else state).get("format")
    if isinstance(version, int) and version > FORMAT:
        raise PipelineError(
            f"the state has format {version}, and this release of ptcollect reads formats 0 to {FORMAT}; upgrade "
            "ptcollect to load it"
        )


def read_step(state: Any) -> int | None:
    """Return the step count of a state in any form, or None if it has none."""
    if not isinstance(state, dict):
        return None
    if isinstance(step := state.get("step"), int):
        return step
    return next((read_step(state[name]) for name in list_shards(state)), None)


def read_common(checkpoint: State) -> State:
    """Return the step and the entries that are the same on all ranks, laid out as a rank state."""
    check_format(checkpoint)
    return {"step": checkpoint["step"], **checkpoint["common"][0]}


def read_shard(state: State) -> str:
    """Return the shard that a rank state belongs to; empty for a whole model."""
    shard: str = state.get("shard", "")
    return shard


def read_world_size(state: State, default: int) -> int:
    """Return the world size that `state` was made for, or `default` if it fits any."""
    ranks: int = state.get("ranks", ANY)
    return default if ranks == ANY else ranks


def make_state(step: int, stages: State, shard: str = "", owner: tuple[int, int] | None = None) -> State:
    """Return a rank state; `owner` is the rank and the world size, if `stages` differ between ranks."""
    marks: State = {"shard": shard} if shard else {}
    if owner is not None:
        marks["rank"], marks["ranks"] = owner
    return {"step": step, **marks, **stages}


def drop_owner(state: State) -> State:
    """Return `state` without its rank and world size, so that any rank accepts it. A checkpoint is unchanged."""
    if is_checkpoint(state):
        return state
    return {key: value for key, value in state.items() if key not in ("rank", "ranks")}


def reset_owner(state: State) -> State:
    """Return the rank state `state` with the same keys, but for `ANY` rank and world size."""
    return state | {"rank": ANY, "ranks": ANY} if "ranks" in state else state


def check_keys(state: Any, expected: list[str], pipeline: str) -> None:
    """Raise a PipelineError unless `state` is a rank state with the keys that `pipeline` expects."""
    if isinstance(state, (dict, Mapping)) and state.keys() - _MARKS == set(expected):
        return
    _refuse_train_state(state, expected, pipeline)
    check_format(state)
    if is_consolidated(state):
        raise PipelineError(
            "expected a per-rank state, got a consolidated checkpoint; pass it to update() and use the state that "
            "update() returns"
        )
    switch = "" if expected else ". To switch pipelines, skip this state"
    raise PipelineError(
        f"the state does not belong to {pipeline}: expected the keys {expected}, got {list(state)}; create it with "
        f"pipeline.init(params) or load the one saved with this pipeline{switch}"
    )


def _refuse_train_state(state: Any, expected: list[str], pipeline: str) -> None:
    """Raise a PipelineError if `state` is no dict, or only holds the state that `pipeline` expects."""

    def is_expected(part: Any) -> bool:
        return isinstance(part, Mapping) and part.keys() - _MARKS == set(expected)

    accessors, parts, _ = optree.tree_flatten_with_accessor(state, is_leaf=is_expected, namespace=NAMESPACE)
    places = [accessor.codify("state") for accessor, part in zip(accessors, parts, strict=True) if is_expected(part)]
    if isinstance(state, Mapping) and not (places and expected):
        return
    fix = f"pass {places[0]}" if places else "pass only what pipeline.init and pipeline.update return"
    raise PipelineError(f"expected the state of {pipeline} alone, got a whole {type(state).__name__}; {fix}")


def select_shard(state: State, shard: str) -> State:
    """Return the part of a sharded checkpoint for `shard`, or `state` itself if it belongs to that shard.

    Raises:
        PipelineError: it has nothing for `shard`.
    """
    saved = list_shards(state)
    here, before = ({*name.removeprefix(_SHARD_PREFIX).split(", ")} - {""} for name in (shard, read_shard(state)))
    if shard not in saved if saved else not (here <= before or before <= here):
        raise PipelineError(
            f"expected the state of {shard or 'a whole model'}, got the state of {', '.join(saved) or state['shard']}; "
            "load it with as many shards as it was saved with, giving each rank the state of its own shard, or start "
            "with a fresh state"
        )
    return state[shard] if saved else state


def open_checkpoint(state: State, shard: str) -> State:
    """Extract the part of `state` that belongs to the model shard `shard` and to this rank's process group.

    `state` may be a single rank's state, a checkpoint or a sharded checkpoint.
    """
    state = select_shard(state, shard)
    if not is_checkpoint(state):
        return state
    check_format(state)
    return move_from_band(state)


def claim_state(state: State, rank: int, ranks: int, shard: str) -> State:
    """Check that `state` may be used by `rank`, and return it labeled with that rank and its model `shard`.

    Raises:
        PipelineError: it belongs to another rank or world size.
    """
    saved_rank, saved_ranks = state.get("rank", ANY), state.get("ranks", ANY)
    owner = (
        rank if saved_rank == ANY else saved_rank,
        ranks if saved_ranks == ANY else saved_ranks,
    )
    if owner != (rank, ranks):
        raise PipelineError(
            f"this state belongs to rank {owner[0]} of {owner[1]}, but was passed to rank {rank} of {ranks}; each rank "
            "needs its own state: save with pc.consolidate(pipeline, state), which can be loaded at any world size, or "
            f"convert the saved states of all ranks with pc.reshard(pipeline, states, {ranks})"
        )
    shard = max(shard, read_shard(state), key=len)  # a leaf that is sharded on two dims may be absent from this call
    marks: State = {"shard": shard} if shard and state else {}
    return {**state, **marks, "rank": rank, "ranks": ranks} if "ranks" in state else {**state, **marks}
