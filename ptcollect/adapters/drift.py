"""An occasional check that replicas which share their gradients still have equal parameters."""

from __future__ import annotations

import warnings
from collections.abc import Mapping

import torch
from torch import Tensor

from ptcollect.adapters.start import compare, replicated
from ptcollect.errors import TreeMismatchError
from ptcollect.leaves.dtensors import local
from ptcollect.options import Group
from ptcollect.stages.pipeline import Pipeline

_SAMPLE = 1024  # elements of each parameter


def check_drift(pipeline: Pipeline, params: Mapping[str, Tensor], group: Group | None, step: int) -> None:
    """Warn if a sample of `params` differs between ranks. Only steps 8, 64 and the multiples of 512 communicate."""
    if (step not in (8, 64) and step % 512) or not all(reducer.consensus for reducer in pipeline.reducers()):
        return
    trained = {name: param for name, param in params.items() if param.requires_grad}
    try:
        compare(replicated(pipeline, trained, group), {name: _sample(param) for name, param in trained.items()}, group)
    except TreeMismatchError as error:
        difference = str(error).partition(";")[0]
        if not difference.startswith("the replicas differ"):
            raise
        warnings.warn(
            f"ptcollect: after {step} steps with equal gradients, {difference}. Something updates the parameters from "
            "local data, such as an optimizer that steps during backward or computes its own gradients (Opacus), or "
            "Embedding(max_norm=); step on .grad after it is synchronized",
            RuntimeWarning,
            stacklevel=4,
        )


def _sample(param: Tensor) -> Tensor:
    data = local(param).detach()
    stride = data.numel() // _SAMPLE | 1  # odd, to reach all columns of a matrix
    return data.reshape(-1)[::stride].clone(memory_format=torch.contiguous_format)
