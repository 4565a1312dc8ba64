"""`Handle`: a pipeline that is bound to a model and owns its state."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

import torch

from ptcollect.adapters.checkpoint import PerRank, find_position, find_slot, make_checkpoint
from ptcollect.adapters.checks.drift import DriftCheck
from ptcollect.adapters.checks.model_check import ModelCheck
from ptcollect.adapters.model.ranks import find_peers, find_ranks_along
from ptcollect.adapters.rollback import StepState
from ptcollect.adapters.sample_weights import GradientScaling
from ptcollect.engine.call.metrics import Meter, read_totals
from ptcollect.engine.call.resume import resolve_rank_state
from ptcollect.engine.dispatch import run_for_adapter
from ptcollect.errors import PeerLostError, PipelineError
from ptcollect.foundation.leaves.dtensors import shard_of
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Options, RunOptions
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.slots import Slot
from ptcollect.foundation.state.spans import drop_values, expand_spans, has_spans, map_residuals, name_spans, read_spans
from ptcollect.foundation.torch_internals import graph_task
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.error_feedback import list_span_keepers

NO_STATE: State = {}
"""The state of a stateless pipeline."""
_created: Counter[frozenset[int]] = Counter()  # the number of handles, by the ranks that have created them


class Handle:
    """A pipeline bound to a model, with its state, its options and its own counters."""

    pipeline: Pipeline
    state: State
    steps = 0
    """The number of steps that this handle has synchronized."""
    twins = 1
    """How many groups hold the same state, because DDP averages their gradients."""
    step_check: ModelCheck | None = None
    is_paused = False
    """Whether the loop is inside this handle's ``no_sync()``."""

    @property
    def has_open_call(self) -> bool:
        """Whether a backward pass has started a call, which the loop has yet to finish."""
        return False

    def __init__(self, pipeline: Pipeline, options: RunOptions) -> None:
        Options.read(options | {"weight": None}, reads_scale=False)  # callable options may work only during training
        self.pipeline = pipeline
        self._meter = Meter()
        self._options = options.copy()

    @property
    def _like(self) -> Leaves:
        """The tree for ``pipeline.init``. It is not stored, because views would outlive ``model.cpu()``."""
        raise NotImplementedError(f"{type(self).__qualname__}._like")

    @property
    def peers(self) -> frozenset[int]:
        """The global ranks that this handle synchronizes."""
        return find_peers(self.pipeline, self._options["group"])

    @property
    def run_options(self) -> RunOptions:
        """The options for an additional call on this handle's group."""
        return {"group": self._options["group"]}

    @property
    def shard(self) -> str:
        """Which part of the model this rank's state belongs to."""
        return shard_of(self._like.values())

    def find_slot(self, shard: str) -> Slot:
        """Return this rank's position in a checkpoint, given the name of the model `shard` that it holds."""
        return find_slot(self._options["group"], shard, self.twins)

    def metrics(self) -> dict[str, float]:
        """Return this handle's totals on this rank since it was created, with the keys of `ptcollect.metrics`.

        Reading resets nothing and needs no communication.
        """
        return read_totals(self._meter, self.state)

    def reset(self) -> None:
        """Start again from a fresh state, for the parameters as they are now."""
        self.state = self._init_state()

    def state_dict(self, *, gather: bool = True) -> State:
        """Return the state as a checkpoint, as `consolidate` does; call it on all ranks."""
        state = self._read_for_checkpoint()
        return make_checkpoint(self.pipeline, state, self.find_slot, self._options["group"], gather=gather)

    def per_rank(self) -> PerRank:
        """Return a ``Stateful`` for `torch.distributed.checkpoint` that saves ``state_dict(gather=False)``."""
        return PerRank(self)

    def _read_for_checkpoint(self) -> State:
        return self.state

    def load_state_dict(self, state: State) -> None:
        """Resume from `state`: what `state_dict` returned, at any world size, or this rank's own ``.state``.

        Raises:
            PipelineError: `state` is not a state of this pipeline, or does not fit its parameters.
        """
        self._load(state, warns=True)

    def _load(self, state: State, *, warns: bool) -> None:
        state = resolve_rank_state(
            self.pipeline, state, *find_position(self._options["group"]), self.shard, warns=warns
        )
        self.state = self._init_state(state) if self._like else state

    def _init_state(self, state: State | None = None) -> State:
        return init_state(self.pipeline, self._like, state)


class GradientHandle(Handle):
    """Base class of handles that run their pipeline on the gradients of each backward pass; see `StepState`.

    If `keeps_spans` is set, this rank stores only the ranges of each error-feedback residual that it compresses itself;
    see `Spans`.
    """

    _span_keepers: Sequence[str] = ()
    scaling: GradientScaling | None = None
    """The scaling that applies the ``weight`` option, if a wrapper averages before the pipeline does."""
    _serial: tuple[frozenset[int], int] | None = None

    def __init__(self, pipeline: Pipeline, options: RunOptions, *, keeps_spans: bool = False) -> None:
        super().__init__(pipeline, options)
        if keeps_spans and pipeline.consensus and (keepers := list_span_keepers(pipeline)):
            self._span_keepers = keepers
        self.step_state = StepState(pipeline, self._meter)
        self.drift = DriftCheck(is_enabled=options["check"] != "off")

    def take_number(self) -> None:
        """Number this handle, so that the consistency check can tell it from another with the same shapes."""
        if ranks := find_ranks_along([None], self._options["group"]):
            _created[ranks] += 1
            self._serial = ranks, _created[ranks]

    @property
    def number(self) -> int | None:
        """How many handles are newer on the same ranks. Earlier ones do not count, as a rank may have had more."""
        return None if self._serial is None else _created[self._serial[0]] - self._serial[1]

    def watch_steps(self, owner: str, model: torch.nn.Module | None, params: Leaves) -> None:
        """Check the optimizer steps on `params`, the parameters of `model` that the pipeline averages."""
        if len(self.peers) > 1 and self._options["check"] != "off":
            self.step_check = ModelCheck(owner, self, model, params, self.peers)

    @property
    def _lacks_samples(self) -> bool:
        """Whether all ranks had a sample weight of zero in this step, in which case residuals must not be sent."""
        return self.scaling is not None and self.scaling.has_samples is False

    def _count_step(self) -> None:
        self.steps += 1
        if self.scaling is not None:
            self.scaling.end_step()

    @property
    def state(self) -> State:
        """This rank's state after the last backward pass whose gradients have not been discarded."""
        return self._expand_state(self.step_state.read())

    @state.setter
    def state(self, state: State) -> None:
        self.step_state.reset(state)

    def _expand_state(self, state: State) -> State:
        if not (state and has_spans(state, self._span_keepers)):
            return state
        whole = map_residuals(state, self._span_keepers, expand_spans)
        if state is self.step_state.current and graph_task() == -1:
            self.step_state.current = whole  # the caller may edit its tensors in place
        return whole

    def _read_for_checkpoint(self) -> State:
        state = self.step_state.read_for_checkpoint()
        return map_residuals(state, self._span_keepers, name_spans) if state else state

    def state_dict(self, *, gather: bool = True) -> State:
        return self.step_state.mark_checkpoint(super().state_dict(gather=gather))

    def load_state_dict(self, state: State) -> None:
        super().load_state_dict(state)
        self.step_state.read_mark(state)

    def _init_state(self, state: State | None = None) -> State:
        if state is None:
            return map_residuals(super()._init_state(), self._span_keepers, drop_values)
        stages = [key for key in self._span_keepers if isinstance(state[key].get("residual"), dict)]
        return super()._init_state(map_residuals(state, stages, read_spans))

    def metrics(self) -> dict[str, float]:
        return read_totals(self._meter, self.step_state.read(), self.twins)

    def stop_watching(self) -> None:
        """Stop following backward passes and optimizer steps."""
        self.step_state.stop()
        self.drift.stop()
        if self.step_check is not None:
            self.step_check.stop()


def init_state(pipeline: Pipeline, like: Leaves, state: State | None = None) -> State:
    """Return ``pipeline.init(like, state)``, also for a model in which everything is frozen."""
    return pipeline.init(like or {"frozen": torch.nn.Parameter(torch.empty(0), requires_grad=False)}, state)


def require_state(caller: str, pipeline: Pipeline, params: Leaves, state: State | None, options: RunOptions) -> State:
    """Return `state`, or the initial state for None.

    Raises:
        PipelineError: `state` was omitted, and the pipeline is stateful.
    """
    if state is None:
        return pipeline.init(params)
    if not state and pipeline.stateful:
        with suppress(PipelineError, PeerLostError):
            run_for_adapter(pipeline, {"state": None}, state, options)  # notifies the ranks that passed a state
        kept = ", ".join(pipeline.state_names) or "step count"
        first = "None" if caller == "sync_grads" else "pipeline.init(module)  # before the first step"
        raise PipelineError(
            f"{caller}({pipeline.as_typed}, ...) was given no state, so its state ({kept}) would be reset at every "
            "step; write\n"
            f"    state = {first}\n"
            "    for batch in data:\n"
            "        ...\n"
            f"        state = {caller}(pipeline, module, state)"
        )
    return state
