"""Tests that one function runs unchanged on a virtual mesh, under `spmd` and inside ``with mesh:``."""

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.func import grad_and_value

import ptcollect as pc
from tests.support.ranks import on_ranks

MEAN, SUM = pc.average(axis="data"), pc.all_reduce(op="sum", axis="expert")
ALL = pc.average(axis=("data", "expert"))


def compute_loss(x):
    routed = pc.all_to_all(x, 0, 0, axis="expert")
    shift = [(index, (index + 1) % pc.axis_size("data")) for index in range(pc.axis_size("data"))]
    shifted = pc.ppermute(routed, shift, axis="data")
    rows = pc.all_gather(shifted.sin(), axis="expert", tiled=True)
    scale = 1 + pc.axis_index("data") + 10 * pc.axis_index("expert")
    second = pc.all_gather(x, axis=("expert", "data"))[1]
    return scale * ((MEAN(x * x) * SUM(x)).sum() + rows[1:].sum() + (second * ALL(x)).sum())


def compute_expected(inputs, lines):
    """Return each rank's loss, and its gradient of the sum of all losses, in one process."""
    x = inputs.view(lines, 2, 2, 3).clone().requires_grad_()
    rows = x.transpose(1, 2).roll(1, 0).sin().flatten(1, 2)[:, 1:].sum((1, 2))
    scale = 1 + torch.arange(lines)[:, None] + 10 * torch.arange(2)
    losses = scale * (((x * x).mean(0, keepdim=True) * x.sum(1, keepdim=True)).sum((2, 3)) + rows[:, None])
    losses = losses + scale * (x[1, 0] * x.mean((0, 1))).sum()
    return torch.autograd.grad(losses.sum(), x)[0].view_as(inputs), losses.detach().flatten()


def draw_inputs(ranks):
    return torch.randn(ranks, 2, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("lines", [2, 3])
def test_vmap_and_spmd_bind_the_same_axes(lines):
    axes, inputs = {"data": lines, "expert": 2}, draw_inputs(2 * lines)
    expected = compute_expected(inputs, lines)
    torch.testing.assert_close(pc.vmap(grad_and_value(compute_loss), axes=axes)(inputs), expected)
    run = pc.spmd(lambda: grad_and_value(compute_loss)(inputs[pc.axis_index()]), 2 * lines, axes=axes, timeout=600)
    torch.testing.assert_close(tuple(map(torch.stack, zip(*run(), strict=True))), expected)


@on_ranks(4, 6)
def test_backward_outside_the_block_uses_its_mesh(rank, n):
    mesh = init_device_mesh("cpu", (n // 2, 2), mesh_dim_names=("data", "expert"))
    inputs = draw_inputs(n)
    x = inputs[rank].clone().requires_grad_()
    with mesh:
        loss = compute_loss(x)
    loss.backward()
    grads, losses = compute_expected(inputs, n // 2)
    torch.testing.assert_close((x.grad, loss), (grads[rank], losses[rank]))


@on_ranks(4)
def test_the_block_changes_only_calls_that_name_an_axis_and_no_group(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "expert"))
    transposed = init_device_mesh("cpu", (2, 2), mesh_dim_names=("expert", "data"))
    x = torch.tensor(float(rank))
    with mesh:
        assert pc.average()(x) == 1.5
        assert pc.axis_size() == 4
        assert MEAN.start(x).wait()[0] == 1 + rank % 2
        assert MEAN(x, group=transposed) == 0.5 + 2 * (rank // 2)
        assert pc.own_shard(torch.arange(2), axis="data").item() == rank // 2
        assert pc.vmap(MEAN, axes={"data": 3})(torch.arange(3.0)).tolist() == [1, 1, 1]
    with pytest.raises(pc.PipelineError, match=r"no dim 'data'.*Pass the DeviceMesh as group=.*with mesh:"):
        MEAN(x)


def test_the_axes_of_spmd_must_fit_its_ranks():
    with pytest.raises(ValueError, match=r"require 6 ranks, got 4"):
        pc.spmd(print, 4, axes={"data": 3, "expert": 2})
