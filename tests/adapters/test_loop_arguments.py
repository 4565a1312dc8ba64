"""Argument checks of `sync_grads` and `sync_params`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import nn

import ptcollect as pc
from tests.adapters.loop_models import SYNCS
from tests.support.ddp_and_loop import (
    averaging,
)

LOCAL = pc.clip_by_value(1.0)  # sends nothing, and so needs no ranks


@pytest.mark.parametrize("sync", SYNCS)
@pytest.mark.parametrize("params", [torch.ones(2), nn.Parameter(torch.ones(2)), None, 3])
def test_argument_that_is_not_a_parameter_collection_raises(sync: Callable[..., Any], params: Any):
    with pytest.raises(TypeError, match=rf"module\.parameters\(\).*got {type(params).__name__}"):
        sync(LOCAL, params)


@pytest.mark.parametrize("sync", SYNCS)
def test_invalid_options_raise(sync: Callable[..., Any]):
    with pytest.raises(TypeError, match="unknown option 'grop'"):
        sync(LOCAL, nn.Linear(1, 1), grop=None)
    with pytest.raises(ValueError, match='missing: expected "error" or "zeros"'):
        sync(LOCAL, nn.Linear(1, 1), missing="skip")


@dataclass(frozen=True, repr=False)
class descending(pc.Pipeline):
    """A stub pipeline that declares that it works on gradients."""

    works_on = "gradients"


def test_sync_grads_rejects_parameter_pipelines_and_vice_versa():
    with pytest.raises(pc.PipelineError, match=r"averaging\(\).*works on parameters.*use sync_params"):
        pc.sync_grads(pc.chain(LOCAL, averaging()), nn.Linear(1, 1))
    with pytest.raises(pc.PipelineError, match=r"descending\(\).*works on gradients.*use sync_grads"):
        pc.sync_params(pc.chain(LOCAL, descending()), nn.Linear(1, 1))


@pytest.mark.parametrize("sync", SYNCS)
def test_state_of_another_pipeline_is_rejected(sync: Callable[..., Any]):
    model = nn.Linear(1, 1)
    with pytest.raises(pc.PipelineError, match=r"expected the keys \[\]"):
        sync(LOCAL, model, {"step": 1})


def test_local_pipelines_need_no_group():
    model = nn.Linear(2, 1)
    model(torch.tensor([[3.0, 0.5]])).sum().backward()
    grad = model.weight.grad
    assert pc.sync_grads(LOCAL, model) == {}
    assert model.weight.grad is grad
    assert grad.tolist() == [[1.0, 0.5]]
    weight = model.weight
    assert pc.sync_params(pc.scale(0.0), model) == {}
    assert model.weight is weight
    assert weight.tolist() == [[0.0, 0.0]]
