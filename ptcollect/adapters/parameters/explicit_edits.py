"""`ExplicitEdits`: makes the rounds of `sync_params` handle the edits of a module's weights."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from ptcollect.adapters.checks.sampler import Sampler
from ptcollect.adapters.holders import hold_handle, release_handle
from ptcollect.adapters.parameters.edit_rounds import EditCosts, EditRounds, has_global_weights
from ptcollect.adapters.parameters.edit_rule import measure_values
from ptcollect.adapters.parameters.loop_edits import LoopEdits
from ptcollect.engine.distributed.engine import release_prefetched
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import RunOptions
from ptcollect.foundation.state.formats import is_consolidated
from ptcollect.foundation.state.layout import State, order_stage_states
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.parameters.offload import move_to_cpu

# Nothing sees the first optimizer step, so a load before it has to exceed both of these.
_FIRST_UPDATES = 16  # times the second update
_FIRST_SHARE = 0.1  # of the weights

_by_module: Any = WeakIdKeyDictionary()
"""Weak references to the records. Only the module holds its record, because a parameter's hook may refer to it."""


class ExplicitEdits(LoopEdits):
    """The edits of a module that `sync_params` synchronizes with `pipeline`."""

    def __init__(self, pipeline: Pipeline, module: nn.Module) -> None:
        super().__init__(module, {})
        self.pipeline = pipeline
        self._costs = EditCosts(None)
        self._rounds: EditRounds | None = None
        self._first_changes: dict[int, Tensor] = {}
        """How far each parameter had moved at the first call, in units of a suspicious update, by id."""

    def after_step(self, optimizer: Any) -> None:
        super().after_step(optimizer)
        if self._first_changes and self.edits.params:
            samples = self.edits.samples
            updates = measure_values(samples.stepped - samples.start, samples)
            held_ids = self._held_ids & self._first_changes.keys()
            changes = {key: self._first_changes.pop(key) for key in held_ids}
            unchanged = torch.zeros_like(updates[0])
            rows = [changes.get(id(param), unchanged) for param in self.edits.params.values()]
            self.edits.record_edits((torch.stack(rows) > updates).any(-1), self.step)

    def count_call(self, step: int) -> None:
        """Record a call with a state at `step`. Weights that were loaded along with another state are no edit."""
        if step != self.step:
            self.edits.restart(self.edits.params)
            self._rounds = None
        self.step, self._first_changes = step, {}
        self.note_call()

    def _note_first_changes(self, state: State) -> None:
        anchors = self.pipeline.find_global_weights(order_stage_states(self.pipeline.state_names, state), 0)
        watched = self.edits.params
        known = {name: p for name, p in watched.items() if name in anchors and anchors[name].shape == p.shape}
        if not known:
            return
        sample = Sampler(watched.values()).read()
        initial = Sampler(anchors[name] if name in known else p for name, p in watched.items()).read().to(sample.device)
        distances, sizes = measure_values(torch.stack([sample - initial, initial]), self.edits.samples)
        changes = (distances - _FIRST_SHARE * sizes) / _FIRST_UPDATES
        self._first_changes = dict(zip(map(id, watched.values()), changes, strict=True))

    @contextmanager
    def surround_call(self, params: Leaves, state: State, options: RunOptions, *, offload: bool) -> Iterator[State]:
        """Surround the pipeline's step, and yield the state for it. If a round is due, edited `params` restart."""
        pipeline, step, group = self.pipeline, self.step, options.get("group")
        self.follow_parameters(params)
        check = options.get("check", "every_step")
        if self._rounds is None or (self._rounds.group, self._rounds.check) != (group, check):
            self._rounds = EditRounds("sync_params", pipeline, self.edits, group, check, self._costs)
        # The engine has yet to check a state that is new or loaded.
        is_whole = not is_consolidated(state) and all(key in state for key in pipeline.by_state_key)
        # If each call is a round, any number of optimizer steps may precede the first.
        if step == 0 and is_whole and pipeline.quiet(0):
            self._note_first_changes(state)
        self.judge_writes()
        self._rounds.announce(step, params)

        def complete_state(rest: State, names: list[str]) -> State:
            if not is_whole:
                return state
            release_prefetched(None)
            values = {name: param.detach() for name, param in params.items()}
            return pipeline.init(move_to_cpu(values) if offload else values, rest)

        if not pipeline.quiet(step):
            mean_options: RunOptions = {"group": group, "weight": options.get("weight")}
            state = self._rounds.prepare_round(step, params, state, complete_state, mean_options)
        with self.edits.ignore_writes(), self._rounds.keep_later_edits(step):
            yield state
        self.step += 1


def find_explicit_edits(pipeline: Pipeline, module: nn.Module) -> ExplicitEdits | None:
    """Return the record of the edits of `module`; None if `pipeline` needs none."""
    record = _get_record(module)
    if record is not None and (record.pipeline is pipeline or record.pipeline == pipeline):
        return record
    if pipeline.works_on != "parameters" or not has_global_weights(pipeline):
        return None
    if record is not None:
        release_handle(module, record)
    record = ExplicitEdits(pipeline, module)
    hold_handle(module, record)
    _by_module[module] = weakref.ref(record)
    return record


def _get_record(module: nn.Module) -> ExplicitEdits | None:
    reference: weakref.ref[ExplicitEdits] | None = _by_module.get(module)
    return None if reference is None else reference()


def ignore_call(module: nn.Module | None) -> AbstractContextManager[None]:
    """Surround what another pipeline of `sync_params` writes into `module`, which is no edit."""
    record = None if module is None else _get_record(module)
    return nullcontext() if record is None else record.edits.ignore_writes()
