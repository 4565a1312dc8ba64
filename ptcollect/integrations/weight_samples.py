"""Tells from a few elements of a few parameters whether a model holds other weights than expected."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from ptcollect.adapters.watch.samples import choose_witnesses
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.tree import Leaves

_WITNESSES, _ELEMENTS = 8, 64
_RTOL, _ATOL = 2**-7, 1e-7  # weights may have been stored in bf16 or fp16


def choose_names(params: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the few trainable `params` that are worth sampling."""
    witnesses = set(map(id, choose_witnesses(params.values(), _WITNESSES)))
    return [name for name, param in params.items() if id(param) in witnesses]


def sample_weights(weights: Mapping[str, Tensor], names: Iterable[str]) -> Leaves:
    """Return a copy of evenly spaced elements of each of `names` that `weights` has."""
    flat = {name: local(weights[name]).detach().flatten() for name in names if name in weights}
    return {name: x[:: len(x) // _ELEMENTS | 1].to("cpu", torch.float32, copy=True) for name, x in flat.items()}


def lies_outside(sample: Leaves, replicas: list[Leaves]) -> bool:
    """Return whether most parameters in `sample` equal neither one of the `replicas` nor any average of them."""
    verdicts = []
    for name, values in sample.items():
        rows = [each[name] for each in replicas if name in each and each[name].shape == values.shape]
        if rows:
            low, high = torch.stack(rows).aminmax(dim=0)
            margin = _RTOL * torch.maximum(low.abs(), high.abs()) + _ATOL
            verdicts.append(bool(((values < low - margin) | (values > high + margin)).any()))
    return 2 * sum(verdicts) > len(verdicts)
