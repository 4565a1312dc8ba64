"""Keeps Adam's two moments consistent when only the first is averaged.

A rank that has had no gradient for an element, as for a rare token, has a second moment near zero. It would divide its
peers' first moment by ``eps``. Adam itself cannot reach that state: by Hölder's inequality, its averages of ``g`` and
of ``g**2`` obey ``v >= (1 - b2) * (1 - b1**2 / b2) / (1 - b1)**2 * m**2``. So the second moment is raised to that
bound. Wherever the bound holds already, nothing changes, and the method is DES-LOC as published.

The keys do not tell whether an optimizer obeys the bound: ADOPT has the same ones, but its first moment is normalized,
and safe to average. So the state of an optimizer from outside torch is tested before it is averaged.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.dtypes import wide_dtype
from ptcollect.foundation.torch_internals.optimizers import get_local_optimizer

_FIRST, _SQUARES, _MAXIMUM = "exp_avg", "exp_avg_sq", "exp_inf"  # the last is Adamax's
_SLACK = 4  # for rounding, and for betas that follow a schedule


class _Moments(NamedTuple):
    """The moments of one parameter. In each element, ``second >= factor * abs(first)**power``."""

    first: Tensor
    second: Tensor
    factor: float
    power: int

    def compute_bound(self) -> Tensor:
        magnitude = self.first.to(wide_dtype(self.first.dtype)).abs()
        return magnitude.pow_(self.power).mul_(self.factor)

    def obey_bound(self) -> bool:
        underflow = torch.finfo(self.second.dtype).tiny
        return not (self.compute_bound() / _SLACK > self.second + underflow).any()


@contextmanager
def keep_moments_consistent(optimizers: Iterable[Any], keys: Collection[str]) -> Iterator[None]:
    """Surround the averaging of the entries `keys` in the state of `optimizers`."""
    bounded: list[_Moments] = []
    if _FIRST in keys and _SQUARES not in keys and _MAXIMUM not in keys:
        for optimizer in optimizers:
            bounded += _list_bounded(get_local_optimizer(optimizer))
    try:
        yield
    finally:  # the loop may catch an error, and continue with what has been written
        for moments in bounded:
            moments.second.clamp_(min=moments.compute_bound().to(moments.second.dtype))


def _list_bounded(optimizer: Any) -> list[_Moments]:
    is_from_torch = type(optimizer).__module__.startswith("torch.optim.")
    state = getattr(optimizer, "state", {})
    bounded = []
    for group in optimizer.param_groups:
        if "betas" not in group:
            continue
        found = [_read_moments(state[param], group["betas"]) for param in group["params"] if param in state]
        moments = [each for each in found if each is not None]
        if is_from_torch or all(each.obey_bound() for each in moments):
            bounded += moments
    return bounded


def _read_moments(entries: dict[str, Any], betas: Any) -> _Moments | None:
    """Return the moments in the state `entries` of a parameter; None if it has none, or if they have no bound."""
    key = _MAXIMUM if _MAXIMUM in entries else _SQUARES
    first, second = _view_as_real(entries.get(_FIRST)), _view_as_real(entries.get(key))
    if first is None or second is None or first.shape != second.shape:  # as if the second moment is factored
        return None
    beta1, beta2 = float(betas[0]), float(betas[1])
    power = 1 if key == _MAXIMUM else 2
    if beta1**power >= beta2:  # the second moment forgets a gradient sooner than the first
        return None
    factor = (1 - beta1**power / beta2) / (1 - beta1) ** power
    if key == _SQUARES:
        factor *= 1 - beta2
    return _Moments(first, second, factor, power)


def _view_as_real(entry: object) -> Tensor | None:
    """Return this rank's elements of `entry`; None if they are not plain floats, as in a quantized optimizer."""
    if not isinstance(entry, Tensor):
        return None
    values = local(entry)
    if values.is_complex():
        values = torch.view_as_real(values)
    return values if type(values) is Tensor and values.is_floating_point() else None
