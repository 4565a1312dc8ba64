"""`GradientUsers`: the optimizers that hold a model's parameters, and whether their steps can be seen."""

from __future__ import annotations

import gc
from collections.abc import Iterable
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import Tensor
from torch.optim import Optimizer

from ptcollect.adapters.watch.optimizer_steps import list_parameters
from ptcollect.adapters.watch.samples import WeightMarks
from ptcollect.foundation.leaves.gradients import are_zero
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals import tensor_version

_TRUSTED_CLEARINGS = 2  # after an optimizer's step; from then on it may be updating its weights unseen


class GradientUsers:
    """Tells gradients that were cleared unused from those that a compiled step or a manual update has used."""

    def __init__(self) -> None:
        self._optimizers: WeakSet[Any] = WeakSet()
        self._clearings: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """For each optimizer that has been seen to step, how often its gradients have been cleared since."""
        self._has_searched = False
        self._marks = WeightMarks({}, ())
        self._unproven: Leaves = {}
        """The parameters with new gradients whose optimizers have not been seen to step lately."""
        self._versions: dict[str, int] = {}
        """Those of the gradients on devices, where reading the values would stall the host."""

    @property
    def may_exist(self) -> bool:
        """Whether an optimizer may hold the parameters."""
        return bool(self._optimizers) or not self._has_searched

    @property
    def have_stepped(self) -> bool:
        """Whether any has been seen to step."""
        return bool(self._clearings)

    @property
    def may_be_unseen(self) -> bool:
        """Whether only the weights can tell what became of some gradients of the last pass."""
        return bool(self._unproven)

    def add(self, optimizers: Iterable[Any]) -> None:
        """Record `optimizers`, which saves searching for them."""
        self._optimizers.update(optimizers)

    def note_step(self, optimizer: Any) -> None:
        """Record a step of `optimizer`."""
        self._optimizers.add(optimizer)
        self._clearings[optimizer] = 0
        for name in select_held(optimizer, self._unproven):
            del self._unproven[name]

    def note_clearing(self, params: Leaves) -> None:
        """Record that the gradients of `params` have been cleared without a step."""
        for optimizer in list(self._clearings):
            self._clearings[optimizer] += bool(select_held(optimizer, params))

    def note_pass(self, params: Leaves) -> None:
        """Record that `params` have new gradients, and what their weights are now."""
        grads = {name: param.grad for name, param in params.items() if not param.is_cpu}
        self._versions = {name: tensor_version(grad) for name, grad in grads.items() if grad is not None}
        trusted = [optimizer for optimizer, count in self._clearings.items() if count < _TRUSTED_CLEARINGS]
        names = params.keys() - _select_held_by_any(trusted, params)
        if names and self._has_searched:
            names &= _select_held_by_any(self._optimizers, params)
        self._unproven = {name: params[name] for name in params if name in names} if names else {}
        self._marks = WeightMarks(params, self._unproven.values())

    def find_cleared(self, params: Leaves) -> Leaves:
        """Return those of `params` whose gradients are None, or zero like all others of their optimizer."""
        names = {name for name, param in params.items() if param.grad is None}
        groups = [select_held(optimizer, params) for optimizer in self._optimizers]
        for group in [*groups, params.keys() - set().union(*groups)]:
            is_untouched = any(self._is_untouched(name, params[name].grad) for name in group)
            if not is_untouched and are_zero(params[name].grad for name in group):
                names.update(group)
        return {name: params[name] for name in names}

    def _is_untouched(self, name: str, grad: Tensor | None) -> bool:
        return grad is not None and self._versions.get(name) == tensor_version(grad)

    def select_unused(self, params: Leaves) -> set[str]:
        """Return those of `params` that an optimizer holds and that nothing has updated since their gradients came.

        Nothing tells what the gradients of other parameters are used for.
        """
        names = _select_held_by_any(self._optimizers, params)
        if len(names) < len(params) and not self._has_searched:
            self._has_searched = True
            self.add(optimizer for optimizer in _list_optimizers() if select_held(optimizer, params))
            names = _select_held_by_any(self._optimizers, params)
        return set() if names and self._marks.have_changed(names) else names


def select_held(optimizer: Any, params: Leaves) -> list[str]:
    """Return the names of those `params` that `optimizer` holds."""
    ids = set(map(id, list_parameters(optimizer))) if params else ()
    return [name for name, param in params.items() if id(param) in ids]


def _select_held_by_any(optimizers: Iterable[Any], params: Leaves) -> set[str]:
    return {name for optimizer in optimizers for name in select_held(optimizer, params)}


def _list_optimizers() -> list[Optimizer]:
    """Search the heap, because a parameter has no reference to its optimizers."""
    return [each for each in gc.get_objects() if issubclass(type(each), Optimizer) and "param_groups" in vars(each)]
