"""`ClearedGradients`: notices a loop that puts copies of cleared gradients back, as PCGrad, GEM and PGD do."""

from __future__ import annotations

import weakref
from typing import Any

from torch import Tensor

from ptcollect.adapters.gradient_users import select_held
from ptcollect.adapters.watch.samples import Sample, choose_witnesses
from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.leaves.gradients import are_zero
from ptcollect.foundation.leaves.tree import Leaves

_WITNESSES = 8
_FIRST_STEPS = 8  # that are all checked; later ones only at powers of two, since reading a sample stalls a device


class ClearedGradients:
    """Follows the parameters whose gradients have been discarded since their last optimizer step.

    Clipping and unscaling keep the sign of every element, and mixing in another gradient does not. All ranks have the
    same gradients, so they decide alike. Shards differ between ranks, so there only a new tensor in ``.grad`` counts.
    """

    def __init__(self) -> None:
        self.params: Leaves = {}
        self.empty: Leaves = {}
        """Those that no backward pass has reached since ``zero_grad``."""
        self._witnesses: list[Tensor] = []
        self._samples: list[Sample | None] = []
        self._shards: list[weakref.ref[Tensor] | None] = []
        self._steps = 0

    def note_discard(self, params: Leaves, *, is_between_passes: bool) -> None:
        """Record that the gradients of `params` have been cleared unused."""
        self.params |= params
        if is_between_passes:
            self.empty |= params
        self.note_gradients()

    def note_gradients(self) -> None:
        """Record what backward or ``zero_grad`` has left in ``.grad``."""
        is_due = self._steps < _FIRST_STEPS or self._steps.bit_count() == 1
        self._witnesses = choose_witnesses(self.params.values(), _WITNESSES) if is_due else []
        self._samples = list(map(_sample_gradient, self._witnesses))
        self._shards = [None if param.grad is None else weakref.ref(param.grad) for param in self._witnesses]

    def were_restored(self) -> bool:
        """Return whether gradients have appeared since ``zero_grad``; call it before a pass adds to them."""
        empty, self.empty = self.empty, {}
        return not are_zero(param.grad for param in empty.values() if not is_dtensor(param))

    def were_mixed(self, optimizer: Any) -> bool:
        """Return whether `optimizer` is about to step on gradients that are not those of the last pass."""
        held = {id(self.params[name]) for name in select_held(optimizer, self.params)}
        for param, before, shard in zip(self._witnesses, self._samples, self._shards, strict=True):
            if id(param) in held and is_dtensor(param.grad):
                if shard is None or shard() is not param.grad:
                    return True
            elif id(param) in held and _has_new_signs(before, _sample_gradient(param)):
                return True
        return False

    def note_step(self, optimizer: Any) -> None:
        """Stop following the parameters of `optimizer`, which may change their gradients in its step."""
        if held := set(select_held(optimizer, self.params)):
            self.params = {name: param for name, param in self.params.items() if name not in held}
            self.empty = {name: param for name, param in self.empty.items() if name not in held}
            self._steps += 1
            self.note_gradients()


def _sample_gradient(param: Tensor) -> Sample | None:
    """Return a sample of the gradient, or None if that is missing, sparse or sharded."""
    grad = param.grad
    return None if grad is None or grad.is_sparse or is_dtensor(grad) else Sample([grad])


def _has_new_signs(before: Sample | None, now: Sample | None) -> bool:
    if now is None:
        return False
    signs = now.read().sign()
    return bool(((signs != 0) & (signs != (0 if before is None else before.read().sign()))).any())
