"""Tests that custom codecs get the paths of built-in ones on a device."""

import warnings
from unittest import mock

import torch
from torch import nn

import ptcollect as pc
from tests.gpu.devices import DEVICE, run_on_device
from tests.laws.test_separate_scales import Net
from tests.support.copied_stages import copy_stage


def train(codec, rank):
    generator = torch.Generator().manual_seed(rank)
    sizes = {"large": 1 << 18, "small": 77}  # large enough to be read in place
    model = nn.parallel.DistributedDataParallel(
        Net({name: torch.zeros(size) for name, size in sizes.items()}).to(DEVICE)
    )
    handle = pc.attach(pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress(codec), pc.average()), model)
    results = []
    for factor in (1.0, torch.inf, 1.0):
        model.zero_grad()
        model(
            {name: (torch.randn(size, generator=generator) * factor).to(DEVICE) for name, size in sizes.items()}
        ).backward()
        results.append([param.grad.cpu() for param in model.parameters()])
    handle.remove()
    return results


def check_copy(rank, n):
    warnings.filterwarnings("ignore", "The AccumulateGrad node's stream")  # plain DDP warns too
    with mock.patch.object(type(pc.codecs.fp8()), "_keeps_zeros", False):  # no residual waits under a custom codec
        original = train(pc.codecs.fp8(), rank)
    twin = train(copy_stage("fp8")(), rank)
    torch.testing.assert_close(twin, original, rtol=0, atol=0, equal_nan=True)
    assert all(grad.isfinite().all() for grad in twin[-1])


def test_a_copied_codec_with_error_feedback_equals_its_original_also_after_an_overflow():
    run_on_device(3, check_copy)
