"""`measure_update_error` with gradients on a device."""

import pytest
import torch

import ptcollect as pc
from tests.gpu.devices import DEVICE, run_on_device


def measure_on_both_devices(rank, n):
    grads = torch.randn(3, 2, 512, generator=torch.Generator().manual_seed(0))
    errors = []
    for device in ("cpu", DEVICE):
        steps = [[{"w": grad.to(device)} for grad in step] for step in grads]
        errors.append(pc.testing.measure_update_error("sqrt8", steps, torch.optim.SGD, warmup=1))
    return errors


def test_the_error_is_the_same_as_on_the_cpu():
    [(on_cpu, on_device)] = run_on_device(1, measure_on_both_devices)
    assert on_device == pytest.approx(on_cpu, rel=1e-3)
