"""Tests checkpointing and differentiation of pipelines whose tensors are on a GPU."""

import torch

import ptcollect as pc
from ptcollect.foundation.leaves.traced import split_tensors
from tests.gpu.devices import DEVICE, run_on_device

SYNC = pc.chain(pc.error_feedback(), pc.compress("bf16"), pc.ring_reduce())


def check_checkpoint_and_backward(rank, n):
    x = torch.full((4,), rank + 1.0).to(DEVICE)
    state = {"step": 1, "error_feedback": {"residual": {"w": x}}}
    for gather in (False, True):
        checkpoint = pc.consolidate(SYNC, state, gather=gather)
        assert {tensor.device.type for tensor in split_tensors(checkpoint)[0]} == {"cpu"}
    if rank == 0:
        format_1 = checkpoint | {"rank0": ({"error_feedback": state["error_feedback"]},)}  # which stayed on its device
        for saved in (checkpoint, format_1):
            assert pc.simulate(SYNC, [{"w": x * 0}], [saved]).trees[0]["w"].cpu().tolist() == [1.5] * 4

    leaf = x.clone().requires_grad_()
    pc.ring_reduce()(leaf, differentiable=True).backward(x)
    assert leaf.grad.cpu().tolist() == [1.5] * 4


def test_checkpoints_are_on_the_cpu_and_derivatives_on_the_device():
    run_on_device(2, check_checkpoint_and_backward)
