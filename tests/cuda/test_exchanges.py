"""Tests joint axes, unequal blocks and compressed backward passes on NCCL."""

from unittest import mock

import torch
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc
from ptcollect.kernels import gpu
from tests.cuda.process_groups import run_on_gpus
from tests.engine.functional.test_named_axes import compute_expected, compute_loss, draw_inputs
from tests.engine.functional.test_ragged import draw_rows, draw_sizes, route


def check_named_axes(rank, n):
    inputs = draw_inputs(n)
    x = inputs[rank].cuda().requires_grad_()
    with init_device_mesh("cuda", (2, 2), mesh_dim_names=("data", "expert")):
        loss = compute_loss(x)
    loss.backward()
    grads, losses = compute_expected(inputs, 2)
    torch.testing.assert_close((x.grad.cpu(), loss.cpu()), (grads[rank], losses[rank]))


def test_the_function_of_virtual_ranks_runs_on_a_mesh_of_gpus():
    run_on_gpus(4, check_named_axes)


def exchange(rank, sizes, codec):
    """Return the gradient of a round trip, after comparing both passes with indexing."""
    inputs, tolerances = draw_rows(sizes, 16, dtype=torch.float32), {"rtol": 0, "atol": 0.8 if codec else 0}
    x, expected = inputs[rank].cuda().requires_grad_(), route(inputs, sizes)[rank]
    rows, _ = pc.ragged_all_to_all(x, torch.tensor(sizes[rank], device="cuda"), codec=codec, backward_codec=codec)
    rows.backward(expected.cuda())
    torch.testing.assert_close((rows.cpu(), x.grad.cpu()), (expected, inputs[rank]), **tolerances)
    return x.grad


def check_ragged(rank, n):
    for seed in range(4):
        exchange(rank, draw_sizes(n, seed), "sqrt8" if seed % 2 else None)
        exchange(rank, draw_sizes(n, seed), None if seed % 2 else "sqrt8")


def test_unequal_and_empty_blocks_go_there_and_back():
    run_on_gpus(3, check_ragged)


def check_kernels(rank, n):
    sizes = [[2, 3], [1, 2]]
    first = exchange(rank, sizes, "sqrt8")
    with (
        mock.patch.object(gpu, "Kernel", wraps=gpu.Kernel) as build,
        mock.patch.object(gpu, "launch", wraps=gpu.launch) as launch,
    ):
        assert not torch.equal(exchange(rank, sizes, "sqrt8"), first)
    assert (build.call_count, launch.call_count) == (0, 8)


def test_each_backward_pass_has_its_own_dither_and_compiles_no_kernel():
    run_on_gpus(2, check_kernels, environment={"PTCOLLECT_KERNELS": "1"})
