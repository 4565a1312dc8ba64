"""Binding `attach` to a framework's scaler, schedulers and logger."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from typing import Any

import torch

from ptcollect.adapters.attach import attach
from ptcollect.adapters.attachment import Attachment, ListCompanions
from ptcollect.foundation.value import read_boolean
from ptcollect.stages.pipeline import Pipeline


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
) -> Attachment:
    """Attach `pipeline` with a framework's scaler, schedulers and accumulation state; see `Attachment.follow_loop`."""
    defaults: dict[str, Any] = {} if scaler is None else {"loss_scale": scaler.get_scale}
    handle = attach(pipeline, model, optimizers, **(defaults | options))
    # A step that the scaler skips holds back that rank's scheduler.
    held_back = {} if scaler is None else {f"scheduler{index}": each for index, each in enumerate(schedulers)}
    handle.follow_loop(is_accumulating, lambda: {**held_back, **list_companions()}, collectives)
    return handle


def run_averaged(
    handle: Attachment, averages: Callable[[], bool], method: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Call a framework's `method`, with the weights averaged across replicas if ``averages()`` is true."""
    with handle.evaluating() if averages() else nullcontext():
        return method(*args, **kwargs)


def read_metrics(handle: Attachment, prefix: str = "ptcollect") -> dict[str, float]:
    """Return the handle's metrics under the names that loggers show."""
    return {f"{prefix}/{name}": value for name, value in handle.metrics().items()}
