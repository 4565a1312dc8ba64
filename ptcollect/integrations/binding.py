"""Binding `attach` to a framework's scaler, schedulers and logger."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from typing import Any

import torch

from ptcollect.adapters.attach import attach
from ptcollect.adapters.attachment import Attachment, ListCompanions
from ptcollect.adapters.checks.advice import FOR_FRAMEWORK, Advice
from ptcollect.foundation.value import read_boolean
from ptcollect.stages.pipeline import Pipeline

_PER_STEP = ("bytes", "bytes_between_nodes", "seconds_exposed")


def is_off(pipeline: object) -> bool:
    """Return whether `pipeline` asks for the framework's own synchronization. YAML reads a bare ``off`` as False."""
    if isinstance(pipeline, str):
        return pipeline.strip().lower() == "off"
    return pipeline is None or pipeline is False


def check_options(options: dict[str, Any]) -> dict[str, Any]:
    """Return `options`, or raise now if `attach` would reject one when training starts."""
    inspect.signature(attach).bind(None, None, None, **options)
    if "offload" in options:
        options["offload"] = read_boolean("SyncCallback(offload=...)", options["offload"])
    return options


def bind(
    pipeline: Pipeline,
    model: torch.nn.Module,
    optimizers: Any,
    options: dict[str, Any],
    *,
    scaler: Any,
    schedulers: Iterable[Any],
    is_accumulating: Callable[[], bool],
    list_companions: ListCompanions = dict,
    collectives: int = 0,
    advice: Advice = FOR_FRAMEWORK,
) -> Attachment:
    """Attach `pipeline` with a framework's scaler, schedulers and accumulation state; see `Attachment.follow_loop`."""
    defaults: dict[str, Any] = {} if scaler is None else {"loss_scale": scaler.get_scale}
    handle = attach(pipeline, model, optimizers, **(defaults | options))
    # A step that the scaler skips holds back that rank's scheduler.
    held_back = {} if scaler is None else {f"scheduler{index}": each for index, each in enumerate(schedulers)}
    handle._is_from_framework = True
    if handle._handle.step_check is not None:
        handle._handle.step_check.advice = advice
    handle.follow_loop(is_accumulating, lambda: {**held_back, **list_companions()}, collectives)
    return handle


def run_averaged(
    handle: Attachment, averages: Callable[[], bool], method: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Call a framework's `method`, with the weights averaged across replicas if ``averages()`` is true."""
    with handle.evaluating() if averages() else nullcontext():
        return method(*args, **kwargs)


class MetricsLog:
    """Reads a handle's metrics for a logger: the totals, and the means per step since the previous log."""

    def __init__(self, handle: Attachment, step: int, prefix: str = "ptcollect") -> None:
        self._handle, self._prefix = handle, prefix
        totals = handle.metrics()
        self._logged = {name: (step, totals.get(name, 0.0)) for name in _PER_STEP}

    def read(self, step: int) -> dict[str, float]:
        """Return the metrics after `step` steps, under the names that loggers show."""
        is_lagging = self._handle._has_unread_waits()
        totals, means = self._handle.metrics(), {}
        for name, (logged_step, logged_total) in self._logged.items():
            is_unread = is_lagging and name == "seconds_exposed" and totals.get(name) == logged_total
            if step > logged_step and name in totals and not is_unread:
                means[f"{name}_per_step"] = (totals[name] - logged_total) / (step - logged_step)
                self._logged[name] = step, totals[name]
        return {f"{self._prefix}/{name}": value for name, value in (totals | means).items()}
