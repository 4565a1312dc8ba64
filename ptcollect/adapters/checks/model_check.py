"""`ModelCheck`: the `StepCheck` of a handle. It finds the model's gradients that the pipeline has not averaged."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.utils.hooks import RemovableHandle

from ptcollect.adapters.checks.comparison import Comparison
from ptcollect.adapters.checks.samples import choose_witnesses
from ptcollect.adapters.checks.step_check import History, StepCheck, Suspect, suspect_all
from ptcollect.adapters.model.conflicts import MARK_RANK_LOCAL
from ptcollect.adapters.model.layout import ModelLayout, find_routes
from ptcollect.adapters.model.wrappers import find_ddps
from ptcollect.engine.call.metrics import can_watch_loop
from ptcollect.engine.call.step_probe import StepProbe
from ptcollect.engine.distributed.engine import get_compared_parameters
from ptcollect.errors import warn_caller
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.leaves.gradients import on_gradient, with_gradients
from ptcollect.foundation.leaves.modules import drop_frozen, parameters_of
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals import tensor_version
from ptcollect.foundation.torch_internals.models import ddp_hooks

_WITNESSES = 2  # parameters whose hooks show a backward pass that no call has followed
_SURVEY_EVERY = 64  # calls, in a loop without an optimizer

_BYPASSED = (
    "The pipeline has not averaged it. That happens if the module inside DDP is called, the last backward pass was "
    "under no_sync() or lacks its wait(), .grad is assigned, or the model was moved or its parameters were swapped. "
    "After a move or a swap, call remove(), wrap the model again, and attach again. For assigned gradients, use "
    "sync_grads. If the step is meant to be local, take it inside no_sync()"
)
_ADDED = (
    f"It was added, replaced or unfrozen after the model was wrapped or attached. {MARK_RANK_LOCAL}. If all ranks "
    "should share it"
)


class ModelCheck(StepCheck):
    """Suspects the parameters of `model` that the pipeline does not average, and all if it has been bypassed.

    Args:
        owner: the name of the caller, for errors.
        handle: runs the pipeline, and keeps this check alive.
        model: the synchronized module, or None if there is only `averaged`. It is referenced weakly.
        averaged: the parameters that the pipeline averages, by name.
        ranks: the global ranks that it averages them over.
        within: the groups of ranks over which a wrapper averages before the pipeline does.
    """

    def __init__(
        self,
        owner: str,
        handle: Any,
        model: nn.Module | None,
        averaged: Leaves,
        ranks: frozenset[int],
        within: Iterable[frozenset[int]] = (),
    ) -> None:
        super().__init__(owner)
        self._handle = weakref.proxy(handle)
        self._get_model: Callable[[], nn.Module | None] = (lambda: None) if model is None else weakref.ref(model)
        self._ddps = weakref.WeakSet(find_ddps(averaged.values()))
        names = " ".join(averaged)
        self._across = Comparison(ranks, names)
        self._within = [Comparison(each, names) for each in within]
        self._comparisons_of_added = self._within or [self._across]
        self._calls_at_gradient = -1
        self._hooks: list[RemovableHandle | None] = []
        self._params: Leaves = {}
        self._first_versions: list[int] | None = None
        self.follow_parameters(averaged)

    def follow_parameters(self, averaged: Leaves) -> None:
        """Record the parameters that the pipeline averages from now on."""
        ids = set(map(id, averaged.values()))
        if ids != self.averaged:
            self.averaged, self._params = ids, averaged
            self._first_versions = None if self.count_calls() else self._list_versions()
            self._remove_hooks()
            hook = partial(call_weakly, weakref.WeakMethod(self._note_gradient))
            self._hooks = [on_gradient(param, hook) for param in choose_witnesses(averaged.values(), _WITNESSES)]

    def stop(self) -> None:
        super().stop()
        self._remove_hooks()

    def _remove_hooks(self) -> None:
        for hook in filter(None, self._hooks):
            hook.remove()

    def _note_gradient(self, _: Tensor) -> None:
        self._calls_at_gradient = self._handle.steps

    def _list_versions(self) -> list[int]:
        return list(map(tensor_version, drop_frozen(self._params).values()))

    def begin_call(self) -> StepProbe | None:
        """Return the probe for the pipeline's next call, unless the replicas may differ."""
        versions, self._first_versions = self._first_versions, None
        was_loaded = versions is not None and versions != self._list_versions()
        probe = self.make_probe(partial(drop_frozen, self._params), was_loaded=was_loaded)
        drift = self._handle.drift
        # Unequal rates cause drift before they have lasted long enough to raise.
        return probe if drift.is_enabled or drift.has_warned else None

    def count_calls(self) -> int:
        calls: int = self._handle.steps
        return calls

    def expects_calls(self) -> bool:
        """Return whether a call must follow the last backward pass of every step."""
        return True

    def has_open_call(self) -> bool:
        has_call: bool = self._handle.has_open_call
        return has_call

    def is_local_step(self) -> bool:
        is_paused = self._handle.is_paused or not all(ddp.require_backward_grad_sync for ddp in self._ddps)
        # Nothing shows the calls that a CUDA graph replays.
        return is_paused or not (dist.is_initialized() and can_watch_loop(self._handle._meter))

    def select_unaveraged(self, params: list[Tensor], history: History) -> list[Tensor]:
        # No call has finished since the optimizer's last step, or since the last gradient.
        lacks_call = self.count_calls() in (history.calls, self._calls_at_gradient)
        is_bypassed = lacks_call and self.expects_calls()
        averaged = set() if is_bypassed else self.averaged
        if averaged.issuperset(map(id, params)):  # several times faster than the selection
            return []
        return [param for param in params if id(param) not in averaged and id(param) not in history.dismissed]

    def name_suspects(self, optimizer: Any, params: list[Tensor]) -> dict[str, Suspect]:
        ids, layout = set(map(id, params)), self._describe_model()
        chosen = {name: param for name, param in layout.parameters.items() if id(param) in ids}
        added = {name: param for name, param in chosen.items() if id(param) not in self.averaged}
        bypassed = {name: param for name, param in chosen.items() if id(param) in self.averaged}
        suspects = suspect_all(self._select_added(layout, added), self._explain_added(), self._comparisons_of_added)
        return suspects | suspect_all(self._select_shared(bypassed), _BYPASSED, [self._across])

    def survey_without_optimizer(self) -> None:
        """Warn of a gradient that is not averaged, if the loop has no optimizer whose steps could be checked."""
        if self.has_seen_step or self.count_calls() % _SURVEY_EVERY:
            return
        layout = self._describe_model()
        params = {name: p for name, p in with_gradients(layout.parameters).items() if id(p) not in self.averaged}
        if added := self._select_added(layout, params):
            warn_caller(
                f"{self.owner}: the gradient of {min(added)!r} is not averaged. {self._explain_added()}. This is "
                "harmless if the loop averages that gradient",
                RuntimeWarning,
            )

    def _explain_added(self) -> str:
        return f"{_ADDED}, {self.advice.added_parameter}"

    def _describe_model(self) -> ModelLayout:
        model = self._get_model()
        # Not `describe_model`: this may be inside FSDP's backward, where the model must not be resharded.
        return ModelLayout(self._params) if model is None else ModelLayout(parameters_of(model), model)

    def _select_added(self, layout: ModelLayout, params: Leaves) -> Leaves:
        """Return those `params` that are not marked as local, and that nothing else is known to average."""
        unmanaged = {name: param for name, param in params.items() if name in layout.unmanaged}
        return {name: p for name, p in unmanaged.items() if not is_dtensor(p) and not self.is_claimed_by_others(p)}

    def is_claimed_by_others(self, param: Tensor) -> bool:
        """Return whether `sync_grads` or the attachment of another model synchronizes `param`."""
        claims = ModelLayout({"": param}).claims
        # A claim that has none of this pipeline's parameters belongs to another model.
        is_attached = any(self.averaged.isdisjoint(map(id, claim.parameters.values())) for claim in claims)
        return is_attached or id(param) in get_compared_parameters(self._handle.run_options["group"])

    def _select_shared(self, params: Leaves) -> Leaves:
        """Return those `params` that the pipeline sends along all dims of its mesh, unlike experts."""
        group = self._handle.run_options["group"]
        if not params or not isinstance(group, DeviceMesh):
            return params
        routes = find_routes(self._handle.pipeline, params, group).values()
        return {name: param for name, param in params.items() if all(name in sent for sent in routes)}


class HookCheck(ModelCheck):
    """The check of `as_ddp_hook`. The hook may outlive its DDP module, and a wrapper may decide not to call it."""

    def expects_calls(self) -> bool:
        return any(self._handle in ddp_hooks(ddp) for ddp in self._ddps)


@eager
def call_weakly(reference: weakref.WeakMethod[Callable[..., None]], *arguments: object) -> None:
    """Call a method if its object is alive. A parameter or a copy of the model must not keep a handle alive."""
    if (method := reference()) is not None:
        method(*arguments)
