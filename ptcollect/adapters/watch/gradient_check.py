"""Checks that detect whether the gradients of a backward pass were later cleared, or mixed with other values.

`samples.py` defines *witness*.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Iterable

from torch import Tensor

from ptcollect.adapters.watch.samples import Sample, choose_witnesses
from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.leaves.gradients import are_zero
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals import tensor_version

_WITNESSES = 8


class ClearingCheck:
    """Detects which gradients of `params` have been cleared since this object was created."""

    def __init__(self, params: Leaves, groups: Iterable[Collection[str]] = ()) -> None:
        # A gradient of zeros normally shows that it was cleared. In two cases it must also have been written since now,
        # so its version is recorded. On a device, that avoids reading the values, which would make the host wait.
        names = {name for name, param in params.items() if not param.is_cpu}
        # And gradients can be zero already, for example if a sparse codec has sent none of their elements.
        for group in groups:
            if names.isdisjoint(group) and are_zero(params[name].grad for name in group):
                names.update(group)
        grads = {name: params[name].grad for name in names}
        self._versions = {name: tensor_version(grad) for name, grad in grads.items() if grad is not None}

    def find_cleared(self, params: Leaves, groups: Iterable[Collection[str]]) -> set[str]:
        """Return the names of the `params` whose gradients have been set to None or zeroed.

        `groups` holds sets of parameter names. A zero gradient counts only if all gradients of its set were zeroed.
        """
        names = {name for name, param in params.items() if param.grad is None}
        for group in groups:
            is_untouched = any(self._is_untouched(name, params[name].grad) for name in group)
            if not is_untouched and are_zero(params[name].grad for name in group):
                names.update(group)
        return names

    def _is_untouched(self, name: str, grad: Tensor | None) -> bool:
        return grad is not None and self._versions.get(name) == tensor_version(grad)


class MixingCheck:
    """Detects whether the gradients of `params` are later mixed with other values, as by PCGrad, GEM and PGD.

    Clipping and unscaling keep the sign of every element, and mixing in another gradient does not.
    """

    def __init__(self, params: Leaves) -> None:
        self._witnesses = choose_witnesses(params.values(), _WITNESSES)
        self._samples = list(map(_sample_gradient, self._witnesses))
        self._grads = [None if param.grad is None else weakref.ref(param.grad) for param in self._witnesses]

    def find_mixed(self, params: Iterable[Tensor]) -> Tensor | None:
        """Return one of `params` whose gradient was mixed with other values, or None. Clearing does not count."""
        ids = set(map(id, params)) if self._witnesses else ()
        for param, before in zip(self._witnesses, self._samples, strict=True):
            if id(param) in ids and (self.was_replaced(param) or _has_new_signs(before, _sample_gradient(param))):
                return param
        return None

    def was_replaced(self, param: Tensor) -> bool:
        """Return whether the ``.grad`` of the sharded `param` is now another tensor; all ranks get the same answer."""
        grad = next(each for witness, each in zip(self._witnesses, self._grads, strict=True) if witness is param)
        return is_dtensor(param.grad) and (grad is None or grad() is not param.grad)


def _sample_gradient(param: Tensor) -> Sample | None:
    grad = param.grad
    return None if grad is None or grad.is_sparse else Sample([grad])


def _has_new_signs(before: Sample | None, now: Sample | None) -> bool:
    if now is None:
        return False
    signs = now.read().sign()
    return bool(((signs != 0) & (signs != (0 if before is None else before.read().sign()))).any())
