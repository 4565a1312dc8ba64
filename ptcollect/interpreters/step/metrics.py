"""`metrics`: communication statistics for logging, which cover every way of running a pipeline."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.compiling import eager
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.spans import list_tensors
from ptcollect.interpreters.step.traffic import Traffic, register_traffic_counter
from ptcollect.transforms.stored_residuals import unpack_residual

_lock = threading.Lock()
_sent: Traffic = register_traffic_counter()
_totals = {"seconds_waited": 0.0, "skipped": 0.0}
_before = {"bytes": 0.0, **_totals}
_latest: dict[str, Tensor] = {}


@eager
def metrics(state: State | None = None) -> dict[str, float]:
    """Return metrics for logging, which cover all pipelines of this process since the previous call.

    It works with every way of running a pipeline: direct calls, `sync_grads`, `overlap` and hooks.

    Args:
        state: the pipeline's state, such as ``handle.state``, for the residual norm; None: that norm is 0.

    Returns:
        A dict of this rank's values:

        - ``bytes``: bytes sent, as `traffic` counts them;
        - ``seconds_waited``: time spent waiting for messages, due to the network or a slow rank. With `overlap` and
          hooks, backward continues meanwhile. Waits in device streams, as with NCCL, are not counted;
        - ``skipped``: steps that were skipped to keep NaN or Inf out of the state. A pipeline without state, such as
          ``"dense"``, does not look for them and always reports 0; add `skip_nonfinite` to count them;
        - ``owed_norm``: the Euclidean norm of all residuals in `state`, which a handle reports as ``residual_norm``;
        - ``grad_norm``: the gradient norm before the latest `clip_by_global_norm`, if one has run. To measure it
          without clipping, use a large bound such as 1e9.

    Raises:
        TypeError: `state` is not a dict or None.

    >>> import torch, ptcollect as pc
    >>> pc.metrics().keys() >= {"bytes", "owed_norm", "seconds_waited"}
    True
    """
    if state is not None and not isinstance(state, dict):
        raise TypeError(f"metrics(state): expected a pipeline's state, such as hook.state, got {type(state).__name__}")
    with _lock:
        now = {"bytes": float(_sent.bytes), **_totals}
        since = {name: value - _before[name] for name, value in now.items()}
        _before.update(now)
        latest = dict(_latest)
    # Released programs compare this set of keys, so it cannot grow.
    return {**since, "owed_norm": _residual_norm(state or {}), **{name: float(value) for name, value in latest.items()}}


@dataclass(eq=False)
class Meter:
    """Accumulates the traffic, wait time and other metrics of one handle's calls."""

    traffic: Traffic = field(default_factory=Traffic)
    seconds_waited: float = 0.0
    skipped: int = 0
    measured: dict[str, Tensor] = field(default_factory=dict)

    def read(self, state: State) -> dict[str, float]:
        """Return the totals under the keys of `metrics`, and ``residual_norm``."""
        norm = _residual_norm(state)
        return {
            "bytes": float(self.traffic.bytes),
            "seconds_waited": self.seconds_waited,
            "skipped": float(self.skipped),
            "residual_norm": norm,
            "owed_norm": norm,  # its name in 0.2
            **{name: float(value) for name, value in self.measured.items()},
        }


def record_wait_time(seconds: float, meter: Meter | None = None) -> None:
    """Add `seconds` to the time spent waiting for messages, in the process's totals and in `meter`."""
    with _lock:
        _totals["seconds_waited"] += seconds
        if meter is not None:
            meter.seconds_waited += seconds


def record_call_metrics(measured: Mapping[str, Tensor], meter: Meter | None = None, *, skipped: bool) -> None:
    """Record a finished call's `measured` values and whether it was `skipped`, for the process and in `meter`."""
    with _lock:
        _totals["skipped"] += skipped
        _latest.update(measured)
        if meter is not None:
            meter.skipped += skipped
            meter.measured = {**meter.measured, **measured}


def _residual_norm(state: State) -> float:
    return math.sqrt(sum(float(torch.linalg.vector_norm(leaf)) ** 2 for leaf in _iterate_residuals(state)))


def _iterate_residuals(state: Mapping[str, Any]) -> Iterator[Tensor]:
    for name, value in state.items():
        if name == "residual":
            yield from (unpack_residual(tensor) for residual in value.values() for tensor in list_tensors(residual))
        elif isinstance(value, dict):
            yield from _iterate_residuals(value)
