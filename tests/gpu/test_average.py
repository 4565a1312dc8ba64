"""Tests the `pc.average` reducer and its collectives on GPUs, on one node and across several nodes."""

import contextlib
import os
import warnings
from unittest import mock

import pytest
import torch
from torch import nn

import ptcollect as pc
from ptcollect.engine.call import host_cost
from ptcollect.kernels import gpu
from tests.gpu.devices import DEVICE, EMULATED, ON_STANDINS, allow_aborts, needs_streams, run_on_device
from tests.reducers.test_collectives import LABELS, check_collectives
from tests.support import emulated_nccl, emulated_triton
from tests.support.gathering import at_rank_0

SHAPES = {"a": (37, 301), "b": (301,), "c": (129, 64), "d": (5,)}
BACKEND = "gloo" if DEVICE == "cpu" else "nccl"


def draw(rank, step):
    """Return random gradients that are multiples of 2**-10, so that their sums are exact in any order."""
    generator = torch.Generator().manual_seed(100 * step + rank)
    return {name: torch.randint(-4096, 4096, shape, generator=generator) / 1024 for name, shape in SHAPES.items()}


class Net(nn.Module):
    """A model whose parameter gradients equal its inputs."""

    def __init__(self):
        super().__init__()
        for name, shape in SHAPES.items():
            self.register_parameter(name, nn.Parameter(torch.zeros(shape)))

    def forward(self, grads):
        return sum((self.get_parameter(name) * grad.to(DEVICE)).sum() for name, grad in grads.items())


def use_kernels(*, fused):
    if DEVICE == "cuda":
        return mock.patch.dict(os.environ, PTCOLLECT_KERNELS=str(int(fused)))
    stand_ins = {"launch_hop": emulated_triton.launch_hop, "sum_packets": emulated_triton.sum_packets}
    return (
        mock.patch.multiple(gpu, is_available=lambda _: True, **stand_ins)
        if fused and EMULATED
        else contextlib.nullcontext()
    )


def check_training(rank, n, nodes):
    os.environ["GROUP_RANK"] = str(nodes[rank])
    can_fuse = n == 2 or not ON_STANDINS  # Triton's interpreter takes a minute for each larger layout
    for text, fused in (
        ("dense", False),
        ("fp16", can_fuse),
        ("int8", can_fuse),
        ("sqrt8", can_fuse),
        ("sqrt4", can_fuse),
        ("int4", can_fuse),
        ("sign", False),
        ("topk", False),
    ):
        pipeline, net = pc.parse(text), Net().to(DEVICE)
        model = nn.parallel.DistributedDataParallel(net)
        handle, states = pc.attach(pipeline, model), None
        for step in range(2):
            trees = [draw(each, step) for each in range(n)]
            model.zero_grad()
            with use_kernels(fused=fused), pc.traffic() as sent:
                model(trees[rank]).backward()
            run = at_rank_0(lambda: pc.simulate(pipeline, trees, states, nodes=nodes, backend=BACKEND))  # noqa: B023
            states, result = run.states, torch.cat([param.grad.cpu().flatten() for param in net.parameters()])
            expected = torch.cat([run.trees[rank][name].flatten() for name in SHAPES])
            assert torch.equal(result, at_rank_0(lambda: result)), text  # noqa: B023
            # Another order of a native sum can move a few elements to the next level of a codec.
            assert ((result - expected).abs() > 4e-3).float().mean() <= (0.01 if step or not EMULATED else 0), text
            assert (sent.bytes, sent.messages, sent.rounds) == (run.bytes[rank], run.messages[rank], run.rounds[rank])
        handle.remove()


@pytest.mark.emulation
@pytest.mark.parametrize("nodes", [(0, 0), (0, 0, 0), (0, 0, 1, 1), (0, 1, 0), (0, 1, 0, 1, 0)], ids=str)
def test_ddp_with_preset_pipelines_matches_the_simulator(nodes):
    run_on_device(len(nodes), check_training, nodes=nodes)


def check_custom_reducer(rank, n):
    os.environ["GROUP_RANK"] = str(LABELS[rank])
    check_collectives(rank, None, DEVICE)


def test_a_custom_reducer_can_use_collectives_on_the_device():
    run_on_device(4, check_custom_reducer)


def check_finish(rank, n):
    os.environ["GROUP_RANK"] = str(rank // 2)
    net = Net().bfloat16().to(DEVICE)
    optimizer = torch.optim.SGD(net.parameters(), lr=1.0)
    handle = pc.attach('chain(diloco(500), bucketize(device_cap="128MiB"), average())', net, optimizer)
    net(draw(rank, 0)).backward()
    optimizer.step()
    emulated_nccl.launches.clear()
    handle.finish()
    mean = torch.stack([draw(each, 0)["a"].bfloat16().double() for each in range(n)]).mean(0)
    assert (net.a.detach().cpu() + mean).abs().max() <= 2.0**-6  # two roundings of numbers below 4
    assert len(emulated_nccl.launches) == 4 * EMULATED


@pytest.mark.emulation
def test_finish_averages_16_bit_weights_with_four_collectives():
    run_on_device(4, check_finish)


def check_failure(rank, n):
    os.environ["GROUP_RANK"] = str(rank // 2)
    pipeline, x = pc.chain(pc.compress("int8"), pc.average()), torch.full((64,), 127.0).to(DEVICE)
    pipeline(x).cpu()
    failing = mock.patch("ptcollect.reducers.by_collectives.sum_packets", side_effect=MemoryError("no room"))
    allow_aborts()
    with (
        failing if rank == 3 else contextlib.nullcontext(),
        pytest.raises((MemoryError, pc.PeerLostError), match="no room"),
    ):
        pipeline(x)


@pytest.mark.emulation
@needs_streams
def test_a_failure_between_two_collectives_reaches_all_ranks():
    run_on_device(4, check_failure, may_abort=[0, 1, 2])


def check_warning(rank, n):
    tree = {str(index): torch.ones(4).to(DEVICE) for index in range(10)}
    with mock.patch.object(host_cost, "GPU_STEP", 1e-3):
        pc.average()(tree)
        pc.ring_reduce()(tree["0"])
        pc.ring_reduce()({name: leaf.cpu() for name, leaf in tree.items()})
        for reducer in (pc.ring_reduce(), pc.all_to_all_avg()):
            with pytest.warns(RuntimeWarning, match=rf"{reducer.name}\(\) launches every message.*average\(\)"):
                reducer(tree)
            with warnings.catch_warnings():
                warnings.simplefilter("error")
                reducer(tree)


@pytest.mark.skipif(DEVICE == "cpu", reason="only launches in a stream are counted")
def test_point_to_point_reducers_warn_once_if_launch_overhead_exceeds_a_step():
    run_on_device(3, check_warning)
