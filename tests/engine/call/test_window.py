"""Test the limit on the number of bytes in flight (the "window"), and that all ranks choose the same limit."""

from unittest import mock

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc
from ptcollect.engine.distributed.transports import choice
from tests.support.ranks import on_ranks

MIB = 1 << 20
NEAR, FAR = pc.Link("1gbit", latency="0.1ms"), pc.Link("1gbit", latency="100ms")
running = []


@pc.reducer
async def count_running(x, comm):
    """Exchange `x` with the ring neighbors, and record on rank 0 how many leaves are in flight at once."""
    if comm.rank == 0:
        running.append(running[-1] + 1)
    right, left = (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size
    await comm.exchange(send={right: comm.encode(x)}, recv={left: x.numel()})
    if comm.rank == 0:
        running.append(running[-1] - 1)
    return x


@pytest.mark.parametrize(
    ("link", "n", "leaf_bytes", "expected"),
    [
        (NEAR, 2, 4 * MIB, 8),  # 32 MiB
        (NEAR, 2, 100 * MIB, 4),  # a quarter of the window each
        (NEAR, 2, 4, 64),  # 512 KiB each
        (NEAR, 5, MIB, 8),  # four peers may send all of it
        (FAR, 2, 4 * MIB, 59),  # 2 ranks * 0.1 s * 10 Gbit/s
        (pc.Link("1gbit", latency="10s"), 2, 4 * MIB, 128),  # 512 MiB
    ],
)
def test_the_window_bounds_the_bytes_in_flight(link, n, leaf_bytes, expected):
    running[:] = [0]
    tree = [torch.empty(leaf_bytes // 4, device="meta") for _ in range(expected + 3)]
    pc.simulate(count_running(), [tree] * n, link=link, check="off")
    assert max(running) == expected


@pytest.mark.parametrize("every_rank", [True, False])
def test_small_tensors_are_sent_concurrently_so_their_latencies_overlap(every_rank):
    shapes = {f"w{i}": (64,) for i in range(200)}
    cost = pc.plan(pc.ring_reduce(), shapes, world=4, link=FAR, check="off", every_rank=every_rank)
    assert cost.seconds == pytest.approx(6 * 0.1, rel=0.01)


def test_a_diloco_outer_step_on_a_high_latency_link_is_bandwidth_bound():
    cost = pc.plan(pc.recipes.diloco(1), "350M", world=8, link=FAR, every_rank=False)
    bytes_seconds = 2 * 7 / 8 * 350e6 / 125e6
    assert bytes_seconds < cost.seconds < 1.4 * bytes_seconds


def test_the_window_size_does_not_change_the_results():
    pipeline = pc.chain(pc.bucketize("1KiB"), pc.compress("int8"), pc.ring_reduce())
    generator = torch.Generator().manual_seed(0)
    trees = [[torch.randn(256, generator=generator) for _ in range(80)] for _ in range(3)]
    near, far = (pc.simulate(pipeline, trees, link=link).trees for link in (NEAR, FAR))
    torch.testing.assert_close(far, near, rtol=0, atol=0)


@pc.reducer
async def read_window(x, comm):
    return torch.full_like(x, comm._window // MIB)


@on_ranks(4, axis=("node", "local"))
def test_all_mesh_ranks_size_their_in_flight_limit_for_the_highest_latency_link(rank, n, axis):
    mesh, connect_host = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local")), choice.connect_host

    def connect(members, *arguments):
        transport = connect_host(members, *arguments)
        transport.round_trip = 0.125 if members.axis == axis and 3 in members.global_ranks else 0.0
        return transport

    with mock.patch.object(choice, "connect_host", connect):
        window = read_window(axis="local")(torch.zeros(1), group=mesh)
    assert window.item() == 2 * 0.125 * 1.25e9 // MIB
