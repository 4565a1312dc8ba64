"""Tests direct collective calls on an NCCL-only process group, and a failed `batch_isend_irecv`."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.cuda.process_groups import LAZY_NCCL, LEGACY_NCCL, run_on_gpus
from tests.gpu.devices import reuses_ranks

pytestmark = reuses_ranks


def check_metrics(rank, n):
    assert pc.average()({"loss": 0.5 * rank, "correct": rank}) == {"loss": 0.5, "correct": 1.0}
    assert pc.all_reduce("sum")(2**53 + rank) == 3 * 2**53 + 3
    tree = {"x": torch.tensor([rank, -rank], dtype=torch.bfloat16, device="cuda"), "stop": rank == 1}
    largest, gathered = pc.all_reduce("max")(tree), pc.all_gather(tree)
    assert (largest["x"].tolist(), largest["stop"]) == ([2, 0], True)
    assert (gathered["x"].tolist(), gathered["stop"].tolist()) == ([[0, 0], [1, -1], [2, -2]], [False, True, False])


def test_python_scalars_max_reduction_and_all_gather_work_on_nccl():
    run_on_gpus(3, check_metrics)


def check_tiled(rank, n):
    leaves = [torch.full((rank,), rank, dtype=dtype, device="cuda") for dtype in (torch.float32, torch.bfloat16)]
    gathered = pc.all_gather([leaf.requires_grad_() for leaf in leaves], tiled=True, differentiable=True)
    sum((rank * rows**2).sum() for rows in gathered).backward()
    assert [rows.tolist() for rows in gathered] == [[1, 2, 2]] * 2
    assert [leaf.grad.tolist() for leaf in leaves] == [[6 * rank] * rank] * 2


def test_tiled_all_gather_gives_correct_values_and_gradients():
    run_on_gpus(3, check_tiled)


def check_devices(rank, n):
    x = torch.tensor([2.0, 6.0], device="cuda")
    for others in ({}, {"accuracy": 0.5}, {"accuracy": 0.5, "bias": x}):
        mean = pc.average()(others | {"weight": x if rank else None}, missing="zeros")["weight"]
        assert (mean.device, mean.tolist()) == (x.device, [1, 3])
    total = pc.all_reduce("sum")
    assert pc.vmap(lambda own: total(own) / total(1))(x).tolist() == [4, 4]


def test_zero_filled_leaves_and_scalars_under_vmap_are_placed_on_the_gpu():
    run_on_gpus(2, check_devices)


def check_failed_batch(rank, n):
    x = torch.full((6,), 2.0 * rank, device="cuda")
    with mock.patch.object(dist, "batch_isend_irecv", wraps=dist.batch_isend_irecv) as start:
        assert pc.ring_reduce()(x).tolist() == [1] * 6
    ops = [op for call in start.call_args_list for op in call.args[0]]
    assert sum(op.tensor.nbytes for op in ops if op.tensor.is_cuda and op.is_send) == x.nbytes
    if torch.__version__ >= "2.8":  # before it, isend needs a registered group
        assert all((op.op is dist.isend) == op.is_send for op in ops)

    failing = mock.patch.object(dist.ProcessGroup, "recv", side_effect=MemoryError("out of memory"))
    with failing, pytest.raises((MemoryError, pc.PeerLostError), match="out of memory"):
        pc.ring_reduce()(x)
    assert not dist.distributed_c10d._world.pg_coalesce_state
    dist.all_reduce(total := x.clone())
    assert total.tolist() == [2] * 6


@pytest.mark.parametrize("backend", ["nccl", LAZY_NCCL, LEGACY_NCCL])
def test_a_failed_batch_isend_irecv_does_not_swallow_the_users_next_collective(backend):
    run_on_gpus(2, check_failed_batch, backend=backend, new=True)
