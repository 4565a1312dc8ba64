"""The checks of `attach` for parameters that no attached module holds: those beside the model, and its orphans."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from ptcollect.adapters.checks.comparison import Comparison
from ptcollect.adapters.checks.model_check import ModelCheck, call_weakly
from ptcollect.adapters.checks.step_check import History, StepCheck, Suspect, is_autograd_leaf, suspect_all
from ptcollect.adapters.model.conflicts import MARK_RANK_LOCAL
from ptcollect.adapters.model.layout import Claim, ModelLayout, ids_with_rounds
from ptcollect.adapters.model.ranks import ranks_of
from ptcollect.adapters.model.replicas import find_groups_within_replica
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.gradients import on_gradient
from ptcollect.foundation.leaves.modules import parameters_of
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals.models import collect_parameter_ids, is_ignored_by_ddp

_OUTSIDE = (
    f"It is outside the model. {MARK_RANK_LOCAL}. If all ranks should share it, also attach to the module that holds "
    "it, such as the criterion or each stage of a pipeline-parallel model, which copies the first rank's values"
)
_ORPHANED = (
    "The pipeline has ended, because its module was garbage collected; keep the module or the handle in a variable. To "
    "train without the pipeline, call remove() first"
)


class AttachmentCheck(ModelCheck):
    """Also suspects what the model's optimizers train outside the model, such as the class centers of a loss.

    Only a parameter that backward reaches counts, which excludes master weights. A hook records that, so the check
    begins one step late for a parameter that is not in `optimizers` yet.
    """

    def __init__(self, claim: Claim, handle: Any, model: nn.Module, optimizers: Sequence[Any]) -> None:
        layout = ModelLayout(parameters_of(model), model)
        within = list(map(ranks_of, find_groups_within_replica(layout, claim.ranks)))
        # Within a replica only a wrapper averages, and under FSDP2 the adapter, for the parameters that exist now.
        skipped: set[int] = set()
        if within and not layout.units:
            skipped = set(map(id, layout.unmanaged.values()))
        averaged = {name: param for name, param in claim.parameters.items() if id(param) not in skipped}
        has_rounds = claim.level == "weights"  # they follow the model as it changes, and need no gradients
        super().__init__(claim.owner, handle, model, {} if has_rounds else averaged, claim.ranks, within)
        if has_rounds:
            self.averaged = set(map(id, averaged.values()))
            self._comparisons_of_added = self._within
        self._has_rounds = has_rounds
        self._optimizers = weakref.WeakSet(optimizers)
        self._outside_hooks: dict[int, RemovableHandle | None] = {}
        self._reached: set[int] = set()
        if not has_rounds:  # after a first local step, sync_params may have taken the outside parameters
            for optimizer in optimizers:
                self._watch_outside(optimizer)

    def expects_calls(self) -> bool:
        return not self._has_rounds

    def stop(self) -> None:
        super().stop()
        for hook in filter(None, self._outside_hooks.values()):
            hook.remove()

    def _watch_outside(self, optimizer: Any) -> Leaves:
        """Return the outside parameters of `optimizer` that backward has reached, and watch the others."""
        model = self._get_model()
        inside = set() if model is None else collect_parameter_ids(model)
        hook = partial(call_weakly, weakref.WeakMethod(self._note_outside_gradient))
        reached = {}
        for name, param in _name_parameters(optimizer).items():
            if id(param) in inside or not is_autograd_leaf(param):
                continue
            if id(param) not in self._outside_hooks:
                self._outside_hooks[id(param)] = on_gradient(param, hook)
            elif id(param) in self._reached:
                reached[name] = param
        for param in reached.values():
            if outside_hook := self._outside_hooks[id(param)]:
                outside_hook.remove()  # FSDP2 offloads a gradient synchronously if its parameter has a hook
        return reached

    def _note_outside_gradient(self, param: Tensor) -> None:
        self._reached.add(id(param))
        for history in self._histories.values():
            history.dismissed.discard(id(param))

    def name_suspects(self, optimizer: Any, params: list[Tensor]) -> dict[str, Suspect]:
        suspects = super().name_suspects(optimizer, params)
        ids = set(map(id, params)) - self.averaged
        if not ids or not (optimizer in self._optimizers or self.is_trained_by(optimizer)):
            return suspects
        outside = {name: param for name, param in self._watch_outside(optimizer).items() if id(param) in ids}
        outside = {name: p for name, p in outside.items() if not _is_covered(p) and not self.is_claimed_by_others(p)}
        return suspects | suspect_all(outside, _OUTSIDE, [self._across, *self._within])


class OrphanWatch:
    """Belongs to a handle. If it is freed before `stop`, it leaves a hook on each parameter of `claim`.

    Usually the parameters are freed with it. A weak reference would tell, but would break ``swap_tensors``.
    """

    def __init__(self, claim: Claim) -> None:
        self._claim: Claim | None = claim

    def stop(self) -> None:
        """Leave nothing behind, because the handle has been removed."""
        self._claim = None

    def __del__(self) -> None:
        if self._claim is None or sys.is_finalizing():
            return
        hook = partial(_report_orphan, self._claim.owner, self._claim.ranks, [])
        for param in self._claim.parameters.values():
            with suppress(RuntimeError, ValueError):  # a lazy or converted parameter accepts no hook
                if param.requires_grad:
                    on_gradient(param, hook)


class _OrphanCheck(StepCheck):
    """Suspects the `orphans`: the ids of the parameters that have got a gradient since their handle was freed."""

    def __init__(self, owner: str, ranks: frozenset[int]) -> None:
        super().__init__(owner)
        self.orphans: set[int] = set()
        self._comparison = Comparison(ranks, owner)

    def select_unaveraged(self, params: list[Tensor], history: History) -> list[Tensor]:
        return [param for param in params if id(param) in self.orphans and id(param) not in history.dismissed]

    def name_suspects(self, optimizer: Any, params: list[Tensor]) -> dict[str, Suspect]:
        ids = {id(param) for param in params if not _is_covered(param)}
        orphans = {name: param for name, param in _name_parameters(optimizer).items() if id(param) in ids}
        return suspect_all(orphans, _ORPHANED, [self._comparison])


@eager
def _report_orphan(owner: str, ranks: frozenset[int], checks: list[_OrphanCheck], param: Tensor) -> None:
    if not checks and dist.is_initialized():  # not in `__del__`, which may interrupt a running step
        checks.append(_OrphanCheck(owner, ranks))
    for check in checks:
        check.orphans.add(id(param))


def _name_parameters(optimizer: Any) -> Leaves:
    params = {}
    for i, group in enumerate(optimizer.param_groups):
        for j, param in enumerate(group["params"]):
            name = group["param_names"][j] if "param_names" in group else f"param_groups[{i}]['params'][{j}]"
            params[name] = param
    return params


def _is_covered(param: Tensor) -> bool:
    """Return whether `param` is marked as local, or an adapter or a wrapper synchronizes it."""
    layout = ModelLayout({"": param})
    return is_ignored_by_ddp(param) or id(param) in ids_with_rounds or bool(layout.claims or layout.wrappers)
