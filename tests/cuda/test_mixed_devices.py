"""Tests pipeline calls in which a tensor is on the CPU on one rank and on a GPU on another."""

from functools import partial

import pytest
import torch

import ptcollect as pc
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.gpu.placement import find_gpu

MEAN = pc.chain(pc.bucketize(), pc.average())
MEANS = {"class": 2, "keypoint": 5, "mask": 100}


def make_losses(rank, placeholder, device="cuda"):
    own = [{"class": 1.0, "mask": 200.0}, {"class": 3.0, "keypoint": 10.0}][rank]
    return dict.fromkeys(MEANS, placeholder) | {name: torch.tensor(value).to(device) for name, value in own.items()}


def read_values(tree):
    return {name: float(leaf) for name, leaf in tree.items()}


def check_placeholders(rank, n, message):
    message = message.format(gpu=find_gpu(1))
    for call in (MEAN, pc.all_gather, partial(MEAN, differentiable=True)):
        with pytest.raises(pc.TreeMismatchError, match=f"{message}.*device=device"):
            call(make_losses(rank, torch.tensor(0.0)))
    with pytest.raises(pc.TreeMismatchError, match=message):
        MEAN(make_losses(rank, [torch.tensor(0.0), None][rank]), missing="zeros")
    assert read_values(MEAN(make_losses(rank, torch.zeros((), device="cuda")))) == MEANS

    on_host = {"accuracy": torch.tensor(2.0 * rank)}
    assert read_values(MEAN(on_host | make_losses(rank, None), missing="zeros")) == MEANS | {"accuracy": 1}
    assert MEAN([rank, torch.zeros(0, device=["cpu", "cuda"][rank])])[0] == 0.5


@pytest.mark.parametrize(
    ("backend", "message"),
    [
        ("nccl", "'keypoint': rank 0 has it on cpu, rank 1 on cuda:{gpu}"),
        ("gloo", "'class' and 'keypoint': rank 0 has them on cuda:0 and cpu, rank 1 on cuda:{gpu} and cuda:{gpu}"),
    ],
    ids=["nccl", "gloo"],
)
def test_a_leaf_on_cpu_on_one_rank_and_on_gpu_on_another_raises(backend, message):
    run_on_gpus(2, check_placeholders, backend=backend, environment=EAGER, message=message)


def check_matching_messages(rank, n):
    device, on_host = ["cpu", "cuda"][rank], {"rate": 0.5 * rank, "steps": torch.tensor(4 * rank)}
    for placeholder in (torch.zeros((), device=device), None):
        means = MEAN(make_losses(rank, placeholder, device) | on_host, missing="zeros")
        assert read_values(means) == MEANS | {"rate": 0.25, "steps": 2}
    for differentiable in (False, True):  # without buckets
        assert read_values(pc.average()(make_losses(rank, torch.tensor(0.0)), differentiable=differentiable)) == MEANS
    smoothed, losses = pc.chain(pc.momentum(0.5), pc.average()), make_losses(rank, torch.tensor(0.0))
    halves, _ = smoothed.update(losses, smoothed.init(losses))  # the moving average starts at zero
    assert read_values(halves) == {name: mean / 2 for name, mean in MEANS.items()}


def test_leaf_devices_may_differ_between_gloo_ranks_if_the_bucket_layouts_match():
    run_on_gpus(2, check_matching_messages, backend="gloo", environment=EAGER)
