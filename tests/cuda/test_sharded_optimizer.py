"""The sharded optimizer of the examples on two nodes of GPUs."""

from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

import ptcollect as pc
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins import findings
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.examples.test_sharded_optimizer import build_optimizer, draw, take_steps, train_reference
from tests.gpu.placement import find_gpu

STEPS = 3


def train(rank, n, codec, dtype):
    torch.distributed.barrier(device_ids=[find_gpu(rank)])
    if HAS_COUNTERS:
        communicators = read_counters()["nccl communicators alive"]
    params = [nn.Parameter(x.cuda()) for x in draw(0, dtype)]
    optimizer = build_optimizer(params, codec)
    take_steps(optimizer, params, range(STEPS - 1))
    for param, grad in zip(params, draw(100 * (STEPS - 1) + rank + 1), strict=True):
        param.grad = grad.to(param)
    with findings.capture("host wait") as waits:
        optimizer.step()
    residuals = [state["residual"] for state in optimizer.state_dict()["state"].values()]
    if HAS_COUNTERS:
        assert len(waits) == 1
        assert read_counters()["nccl communicators alive"] <= communicators + 2  # within and between the nodes
    weights = parameters_to_vector(params).cpu()
    return weights.tolist(), (weights + parameters_to_vector(residuals)).tolist()


@pytest.mark.parametrize(
    ("codec", "dtype", "environment"),
    [(None, torch.float32, EAGER), ("sqrt8", torch.bfloat16, None)],
    ids=["dense", "sqrt8"],
)
def test_a_step_waits_only_for_its_overflow_check(codec, dtype, environment):
    results = run_on_gpus(4, train, nodes=2, environment=environment, codec=codec, dtype=dtype)
    assert results == [results[0]] * 4
    expected = train_reference([4] * STEPS) - parameters_to_vector(draw(0))
    change = torch.tensor(results[0][1]) - parameters_to_vector(draw(0, dtype))
    assert (change - expected).norm() < (0.05 if codec is None else 0.1) * expected.norm()  # Muon iterates in bfloat16


def average_in_pieces(rank, n):
    leaves = torch.randn(n, 5, 9216, generator=torch.Generator().manual_seed(0))
    with mock.patch("ptcollect.reducers.shard_rows._DEVICE_PIECE", 4096):
        mean = pc.gather_shards().start(pc.reduce_scatter()(leaves[rank].cuda()), donate=True).wait()[0]
    torch.testing.assert_close(mean.cpu(), leaves.mean(0))


@pytest.mark.parametrize("nodes", [1, 2])
def test_both_halves_send_a_large_leaf_in_pieces(nodes):
    run_on_gpus(4, average_in_pieces, nodes=nodes, environment=EAGER)
