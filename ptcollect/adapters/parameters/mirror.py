"""`Mirror`: a host copy of a state that is sliced across a node, so that reading it needs no communication."""

from __future__ import annotations

import torch
from torch import Tensor

from ptcollect.adapters.handle import init_state
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.slices import Keys, Slice, list_entries, map_entries
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.parameters.offload import move_to_cpu

_COMPARED_ELEMENTS = 1 << 20  # at a time


class Mirror:
    """A full copy, in host memory, of a pipeline state that is sharded across the ranks of a node.

    Its tensors are never overwritten while they are referenced, because checkpoints share their storage.
    """

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self.stages: State = {}
        """Empty until the next round if only slices were loaded or the gather has failed."""
        self.is_exposed = False
        """Whether ``handle.state`` has returned it since the last round, so that the caller may have edited it."""

    def store_state(self, whole: State) -> None:
        """Replace the host copy with the entries of `whole`, a full (unsharded) pipeline state."""
        self.stages = {key: whole[key] for key in self._pipeline.by_state_key if key in whole}

    def join_state(self, state: State) -> State:
        """Return `state` with this rank's slices replaced by the full tensors of the host copy, if there is one."""
        return {key: value for key, value in state.items() if key != "shard"} | self.stages if self.stages else state

    def follow_init(self, before: State, after: State, whole: State, params: Leaves) -> None:
        """Update the full host copy of the state after ``pipeline.init`` has added entries for new parameters.

        `before` and `after` are this rank's slices of the state before and after ``init``. `whole` is the full form of
        `before`, and `params` are the parameters whose state is sliced.
        """
        old, known = list_entries(before, params), list_entries(whole, params)
        new = {keys[-1]: params[keys[-1]] for keys in list_entries(after, params) if keys not in old}
        # The twins share the entries that were joined in `attach`, whereas each would hold its own copy of new ones.
        reusable = {name for name, param in new.items() if self._holds_initial_state(name, param)}
        initial, self.stages = list_entries(self.stages, reusable), {}
        if old.keys() <= known.keys():
            initial |= self._init_entries({name: param for name, param in new.items() if name not in reusable})
            self.store_state(map_entries(after, params, lambda keys, _: (known if keys in old else initial)[keys]))

    def _init_entries(self, params: Leaves) -> dict[Keys, Tensor]:
        return list_entries(init_state(self._pipeline, move_to_cpu(params)), params)

    def _holds_initial_state(self, name: str, param: Tensor) -> bool:
        """Return whether the host copy of the state of parameter `name` equals a fresh state for `param`."""
        entries = list_entries(self.stages, [name])
        if not entries or not all(entry.is_cpu and entry.shape == param.shape for entry in entries.values()):
            return False
        pieces = {keys: torch.split(entry.reshape(-1), _COMPARED_ELEMENTS) for keys, entry in entries.items()}
        return all(
            keys in entries and entries[keys].dtype == expected.dtype and torch.equal(pieces[keys][index], expected)
            for index, piece in enumerate(torch.split(param.detach().reshape(-1), _COMPARED_ELEMENTS))
            for keys, expected in self._init_entries({name: piece}).items()
        )

    def apply_edits(self, state: State, places: dict[str, Slice]) -> State:
        """Return the sliced `state` with the changes that the caller has made to ``handle.state``."""
        if not self.is_exposed:
            return state
        own = list_entries(state, places)

        def copy_slice(keys: Keys, whole: Tensor) -> Tensor:
            place = places[keys[-1]]
            return own[keys].copy_(whole.detach().reshape(-1)[place.start : place.stop])

        return {**state, **map_entries(self.stages, places, copy_slice)}
