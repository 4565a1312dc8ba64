"""Tests that buckets sized by the model are the same during backward as in a direct call."""

import os
from unittest import mock

import pytest
import torch
from torch import nn

import ptcollect as pc
from ptcollect.transforms import bucketize as bucket_plan
from tests.adapters.test_ddp_callers import wrap
from tests.gpu.devices import DEVICE, ON_STANDINS, run_on_device
from tests.gpu.test_average import BACKEND, use_kernels

SIZES = [700, 301, 1024, 5, 640, 999, 512, 300, 800, 257]


class Net(nn.Module):
    """A model whose parameter gradients equal its inputs."""

    def __init__(self):
        super().__init__()
        self.w = nn.ParameterList(torch.zeros(size) for size in SIZES)

    def forward(self, grads):
        return sum((param * grads[name].to(DEVICE)).sum() for name, param in self.named_parameters())


def draw(rank, step, dtype):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return {f"w.{index}": torch.randn(size, generator=generator).to(dtype) for index, size in enumerate(SIZES)}


@mock.patch.object(bucket_plan, "_LAUNCH_BYTES", 4096)  # so that a small model has several buckets
def check_adapters(rank, n):
    os.environ["GROUP_RANK"] = str(rank // 2)
    ring = pc.chain(pc.bucketize(), pc.shard(), pc.compress("sqrt8"), pc.ring_reduce())
    branches = {"w.[0-5]": pc.chain(*ring.stages[1:]), "*": pc.chain(pc.shard(), pc.all_to_all_avg())}
    for pipeline, dtype, adapter in (
        (ring, torch.float32, "hook"),
        (pc.chain(pc.error_feedback(), ring), torch.bfloat16, "hook"),
        (pc.chain(pc.bucketize(), pc.scale(2.0), pc.partition(branches)), torch.float32, "attach"),
    ):
        net, states = Net().to(dtype).to(DEVICE), None
        if adapter == "hook":
            model = nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.003)
            model.register_comm_hook(None, pc.as_ddp_hook(pipeline, model))
        else:
            pc.attach(pipeline, model := net, torch.optim.SGD(net.parameters()))
        for step in range(3):
            trees = [draw(each, step, dtype) for each in range(n)]
            model.zero_grad()
            with use_kernels(fused=not ON_STANDINS), pc.traffic() as sent:
                model(trees[rank]).backward()
            run = pc.simulate(pipeline, trees, states, nodes=2, backend=BACKEND)
            states = run.states
            for name, param in net.named_parameters():
                assert torch.equal(param.grad.cpu(), run.trees[rank][name]), (pipeline, step, name)
            assert sent.rounds == run.rounds[rank]
            assert sent.rounds > 4 or BACKEND == "gloo"  # a bucket takes four


@pytest.mark.emulation
def test_buckets_during_backward_equal_those_of_the_simulator():
    run_on_device(4, check_adapters)


@mock.patch.object(bucket_plan, "_LAUNCH_BYTES", 4096)
def check_hook_without_model(rank, n):
    def count_rounds(pipeline):
        model = nn.parallel.DistributedDataParallel(Net().to(DEVICE))
        model.register_comm_hook(None, wrap(pc.as_ddp_hook(pipeline), "then"))
        with use_kernels(fused=not ON_STANDINS), pc.traffic() as sent:
            model(draw(rank, 0, torch.float32)).backward()
        return sent.rounds

    whole = pc.chain(pc.bucketize(device_cap="128MiB"), pc.compress("sqrt8"), pc.average())
    assert count_rounds(pc.parse("sqrt8")) == count_rounds(whole)


def test_a_wrapped_hook_without_the_model_does_not_take_a_bucket_of_ddp_for_a_small_model():
    run_on_device(2, check_hook_without_model)
