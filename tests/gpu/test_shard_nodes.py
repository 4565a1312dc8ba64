"""Tests hierarchical averaging with ``shard()`` on GPUs, and the warning for a multi-node pipeline that lacks it."""

import os
import random
import time
from unittest import mock

import pytest
import torch
from torch import nn

import ptcollect as pc
from ptcollect.engine.call import flat_traffic, host_cost
from ptcollect.engine.distributed.transfers import Transfer
from ptcollect.stages.comm import chunk as pieces
from tests.gpu import test_buckets_in_flight
from tests.gpu.devices import DEVICE, ON_STANDINS, allow_aborts, run_on_device
from tests.gpu.test_average import BACKEND, Net, draw, use_kernels
from tests.transforms.test_shard_nodes import CHAIN, FLAT, SQRT8, gathered_mean


def check_hook(rank, n):
    os.environ["GROUP_RANK"] = str(rank // 2)
    for pipeline, dtype in (
        (CHAIN, torch.float32),
        (pc.chain(pc.error_feedback(), CHAIN), torch.bfloat16),
        (pc.chain(pc.error_feedback(), pc.shard(), SQRT8, pc.ring_reduce()), torch.float32),
        (pc.chain(pc.bucketize(), pc.shard(), pc.average()), torch.float32),
    ):
        net, states = Net().to(dtype).to(DEVICE), None
        model = nn.parallel.DistributedDataParallel(net)
        model.register_comm_hook(None, pc.as_ddp_hook(pipeline, model))
        for step in range(3):
            trees = [{name: leaf.to(dtype) for name, leaf in draw(each, step).items()} for each in range(n)]
            model.zero_grad()
            with use_kernels(fused=not ON_STANDINS), pc.traffic() as sent:
                model(trees[rank]).backward()
            run = pc.simulate(pipeline, trees, states, nodes=2, backend=BACKEND)
            states = run.states
            for name, param in net.named_parameters():
                assert torch.equal(param.grad.cpu(), run.trees[rank][name]), (pipeline, step, name)
            assert (sent.bytes, sent.messages, sent.rounds) == (run.bytes[rank], run.messages[rank], run.rounds[rank])


@pytest.mark.emulation
def test_the_hook_on_two_nodes_equals_the_simulator():
    run_on_device(4, check_hook)


def check_pieces(rank, n):
    os.environ["GROUP_RANK"] = str(rank // 2)
    sizes, delays, post, posts_until_failure = [(3 << 20) + 1024, *[1100] * 17], random.Random(rank), Transfer.post, []
    generator = torch.Generator().manual_seed(0)
    trees = [{f"weights.{i}": torch.randn(size, generator=generator) for i, size in enumerate(sizes)} for _ in range(n)]
    own = {path: leaf.to(DEVICE) for path, leaf in trees[rank].items()}

    def post_late(transfer):
        time.sleep(delays.choice([0, 0, 0, 0.002]))
        if transfer.in_stream and posts_until_failure and not posts_until_failure.pop():
            raise MemoryError("out of memory")
        post(transfer)

    pipeline = pc.chain(pc.bucketize(device_cap="8KiB"), pc.shard(), SQRT8, pc.all_to_all_avg())
    expected = pc.simulate(pipeline, trees, nodes=2, backend=BACKEND).trees[rank]  # without pieces
    net = test_buckets_in_flight.Net(sizes).to(DEVICE)
    pc.attach(pipeline, net, replicas="trust")
    with (
        use_kernels(fused=not ON_STANDINS),
        mock.patch.object(pieces, "STREAM_PIECE", 1 << 18),
        mock.patch.object(Transfer, "post", post_late),
    ):
        net(list(own.values())).backward()
        result = pipeline(own)
        for path, param in net.named_parameters():
            assert torch.equal(param.grad.cpu(), expected[path]), path
            assert torch.equal(result[path].cpu(), expected[path]), path
        allow_aborts()
        posts_until_failure += range(20 * (rank == 1))
        if DEVICE != "cpu":
            with pytest.raises(MemoryError if rank == 1 else pc.PeerLostError, match="out of memory"):
                pipeline(own)


def test_pieces_and_random_delays_change_no_bit_and_a_failure_between_pieces_reaches_all_ranks():
    run_on_device(4, check_pieces, may_abort=[0, 2, 3])


@pc.reducer
async def flat_mean(x, comm):
    return (await comm.all_gather(x)).view(comm.size, -1).mean(0)


def check_hook_without_model(rank, n):
    os.environ["GROUP_RANK"] = str(rank // 2)
    model = nn.parallel.DistributedDataParallel(nn.Linear(2048, 2048).to(DEVICE))  # less than one of DDP's buckets
    model.register_comm_hook(None, pc.as_ddp_hook(FLAT))
    with use_kernels(fused=False), pytest.warns(RuntimeWarning, match=r"add shard\(\) directly before compress"):
        model(torch.ones(1, 2048).to(DEVICE)).sum().backward()


def check_warning(rank, n):
    os.environ["GROUP_RANK"] = str(rank // 2)
    x = torch.ones(4096).to(DEVICE)
    with mock.patch.object(flat_traffic, "MIN_BYTES", 100):
        # Warnings are errors, and none of these calls has one.
        pc.all_to_all_avg()(x[:4])
        pc.all_to_all_avg()(x.cpu())
        for pipeline in (pc.average(), pc.median_avg(), pc.chain(pc.compress("topk"), pc.all_gather_avg())):
            pipeline(x)
        for reducer in (pc.all_to_all_avg(), pc.ring_reduce(), gathered_mean()):
            pc.chain(pc.shard(), reducer)(x)

        for reducer in (pc.all_to_all_avg(), pc.ring_reduce(), flat_mean()):
            with mock.patch.object(host_cost, "GPU_STEP", 0):
                with pytest.warns(RuntimeWarning, match=rf"{reducer.name}\(\) ignores.*add shard\(\)") as caught:
                    pc.partition({"a": CHAIN, "b": reducer})({"b": x, "a": None})
                reducer(x)
            assert len(caught) == 1


@pytest.mark.skipif(DEVICE == "cpu", reason="only launches in a stream are counted")
@pytest.mark.parametrize("check", [check_warning, check_hook_without_model])
def test_a_non_hierarchical_reducer_on_two_nodes_warns_once(check):
    run_on_device(4, check)


def check_packets(rank, n):
    os.environ["GROUP_RANK"] = str(rank // 2)
    # sqrt8's packets of 260 bytes are padded to 272 and decoded in one launch, and those of sqrt4 one by one.
    for codec, dtype in (("sqrt8", torch.float32), ("sqrt4", torch.bfloat16)):
        pipeline = pc.chain(pc.shard(), pc.compress(codec), pc.all_to_all_avg())
        inputs = list(torch.randn(n, n * 256, generator=torch.Generator().manual_seed(0)).to(dtype))
        with use_kernels(fused=True), pc.traffic() as sent:
            result = pipeline(inputs[rank].to(DEVICE))
        on_mesh = pc.chain(pc.shard("local"), pc.compress(codec), pc.all_to_all_avg(axis="node"))
        expected = pc.simulate(on_mesh, inputs, axes={"node": 2, "local": 2}, backend=BACKEND)
        assert torch.equal(result.cpu(), expected.trees[rank]), codec
        assert sent.bytes < expected.bytes[rank]


def test_kernels_decode_the_packets_that_a_node_has_gathered():
    run_on_device(4, check_packets)
