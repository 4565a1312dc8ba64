"""Tests that backward hides the transfer between gloo nodes of several ranks, whatever the ranks' timing."""

import itertools
import os
import random
import time
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.join import Join

import ptcollect as pc
from ptcollect.engine.call import scheduler as schedule
from ptcollect.engine.distributed.transfers import Transfer
from ptcollect.stages.comm import chunk as pieces
from ptcollect.stages.comm.window import MIN_WINDOW, UPLINK_SHARE
from tests.support.nodes import connect_nodes, launch_as
from tests.support.ranks import SHARED_MEMORY, on_ranks

PATIENCE = 60.0  # seconds; only a failing test takes them
BUCKETS = pc.bucketize("16KiB")
PIPELINES = {
    "all_to_all": pc.chain(BUCKETS, pc.shard(), pc.compress("sqrt8"), pc.all_to_all_avg()),
    "ring": pc.chain(BUCKETS, pc.shard(), pc.compress("sqrt8"), pc.ring_reduce()),
    "average": pc.chain(pc.error_feedback(), BUCKETS, pc.compress("int8"), pc.average()),
}


def without_shared_memory():
    return mock.patch.dict(os.environ, {SHARED_MEMORY: "0"})


def build_layers(widths):
    torch.manual_seed(0)
    return nn.Sequential(*[nn.Linear(*sizes, bias=False) for sizes in itertools.pairwise(widths)])


def synchronize(module, way, pipeline, group):
    if way == "plain":
        pc.attach(pipeline, module, group=group, replicas="trust")
        return module
    model = nn.parallel.DistributedDataParallel(module, process_group=group, bucket_cap_mb=1 / 64)
    model.register_comm_hook(None, pc.as_ddp_hook(pipeline, model))
    return model


def count_bytes_between_nodes():
    return pc.metrics(totals=True)["bytes_between_nodes"]


def count_as_large():
    """Let each of the tests' small buckets count as one that keeps the uplink busy by itself."""
    return mock.patch.object(schedule, "MIN_SIZE", MIN_WINDOW // UPLINK_SHARE)


def measure_early_share(way, name, goal):
    """Return the share of the uplink's bytes that is sent before the last gradient, waiting until it reaches `goal`."""
    module, shares = build_layers([64] * 17), []
    with without_shared_memory():
        model = synchronize(module, way, PIPELINES[name], connect_nodes((0, 0, 1, 1)))
        for _ in range(2):  # DDP has its final buckets in the second step
            start = count_bytes_between_nodes()
            model(torch.ones(1, 64)).sum().backward()
    end = count_bytes_between_nodes()

    def wait_for_traffic(_):
        deadline = time.monotonic() + PATIENCE
        while (share := (count_bytes_between_nodes() - end) / (end - start)) < goal and time.monotonic() < deadline:
            time.sleep(0.002)
        shares.append(share)

    module[0].weight.register_hook(wait_for_traffic)
    model(torch.ones(1, 64)).sum().backward()
    return shares[0]


@on_ranks(4, way=("hook", "plain"), name=tuple(PIPELINES))
def test_most_bytes_leave_the_node_before_the_last_gradient(rank, n, way, name):
    with count_as_large():
        assert measure_early_share(way, name, 0.85) >= 0.85


@on_ranks(4)
def test_at_most_eight_small_buckets_wait_within_the_node(rank, n):
    assert measure_early_share("plain", "all_to_all", 0.24) >= 0.24  # 8 of 16 buckets, in the first of two transfers


@on_ranks(4)
def test_small_buckets_share_their_round_trips(rank, n):
    post, wait, clock = Transfer.post, Transfer.wait, [0]

    def post_and_stamp(transfer):  # a message from the other node arrives one tick after its post
        is_far = any(peer // 2 != rank // 2 for peer in getattr(transfer.request, "receive", ()))
        transfer.arrives_at = clock[0] + is_far
        post(transfer)

    def wait_and_tick(transfer):
        clock[0] = max(clock[0], transfer.arrives_at)
        wait(transfer)

    with without_shared_memory():
        group = connect_nodes((0, 0, 1, 1))
    halves = pc.chain(BUCKETS, pc.reduce_scatter(), BUCKETS, pc.gather_shards())
    tiled = pc.chain(pc.tiles(8), pc.compress("int8"), pc.average())
    for pipeline in (PIPELINES["all_to_all"], tiled, halves):
        model, clock[0] = synchronize(build_layers([64] * 49), "plain", pipeline, group), 0
        with mock.patch.multiple(Transfer, post=post_and_stamp, wait=wait_and_tick):
            model(torch.ones(1, 64)).sum().backward()
        assert clock[0] <= 14, pipeline  # 48 buckets would take 96 in turn


@on_ranks(4)
def test_leaves_without_buckets_cross_the_uplink_together(rank, n):
    pipeline, events = pc.chain(pc.shard(), pc.all_to_all_avg()), []

    def note(method):
        def run_and_note(transfer):
            if transfer.request.about.stage == "all_to_all_avg":
                events.append(1 if method.__name__ == "post" else -1)
            return method(transfer)

        return run_and_note

    with without_shared_memory():
        model = synchronize(build_layers([8] * 13), "plain", pipeline, connect_nodes((0, 0, 1, 1)))
    with mock.patch.multiple(Transfer, post=note(Transfer.post), result=note(Transfer.result)):
        model(torch.ones(1, 8)).sum().backward()
    assert max(itertools.accumulate(events)) == 12  # one at a time would wait for a round trip for each


def check_with_delays(rank, n, way, pipeline):
    """Train with random pauses, let rank 1 fail in one step, and compare the other steps with the simulator."""
    nodes, delays, post = [each // 2 for each in range(n)], random.Random(rank), Transfer.post
    module, reference = (build_layers([64, 64, 64, 300, 64, 64, 7, 64, 64, 64]) for _ in range(2))
    batches, failures, states = torch.randn(4, n, 2, 64), [], None

    def post_late(transfer):
        time.sleep(delays.choice([0, 0, 0, 0.004]))
        post(transfer)

    def fail_if_asked(_):
        if failures:
            raise failures.pop()

    for param in module.parameters():
        param.register_hook(lambda _: time.sleep(delays.choice([0, 0, 0.01])))
    module[3].weight.register_hook(fail_if_asked)
    with (
        without_shared_memory(),
        launch_as({"GROUP_RANK": str(nodes[rank])}),  # the ranks find their nodes again after the failure
        mock.patch.object(Transfer, "post", post_late),
    ):
        model = synchronize(module, way, pipeline, None)
        for step, batch in enumerate(batches):
            model.zero_grad()
            if step == 2 and way == "plain":  # DDP itself cannot continue after an error
                failures += [ZeroDivisionError("a bad batch")] * (rank == 1)
                with pytest.raises(
                    ZeroDivisionError if rank == 1 else pc.PeerLostError, match=r"bad batch|interrupted"
                ):
                    model(batch[rank]).sum().backward()
                continue
            model(batch[rank]).sum().backward()
            params = dict(reference.named_parameters())
            grads = [torch.autograd.grad(reference(x).sum(), list(params.values())) for x in batch]
            run = pc.simulate(pipeline, [dict(zip(params, each, strict=True)) for each in grads], states, nodes=nodes)
            states = run.states
            for path, param in module.named_parameters():
                assert torch.equal(param.grad, run.trees[rank][path]), (step, path)


@pytest.mark.parametrize(
    ("n", "way", "name"),
    [(4, "plain", "all_to_all"), (4, "hook", "all_to_all"), (6, "plain", "ring"), (5, "plain", "average")],
)
@pytest.mark.on_ranks(ends={})
def test_random_delays_and_a_failing_rank_change_no_result(rank, n, way, name):
    with mock.patch.object(pieces, "PIECE", 1024):
        check_with_delays(rank, n, way, PIPELINES[name])


@on_ranks(4)
def test_random_delays_and_a_failing_rank_change_no_result_of_large_buckets(rank, n):
    with mock.patch.object(pieces, "PIECE", 1024), count_as_large():
        for name in ("all_to_all", "average"):
            check_with_delays(rank, n, "plain", PIPELINES[name])


@on_ranks(4)
def test_random_delays_and_a_failing_rank_change_no_result_of_a_direct_call(rank, n):
    delays, post, posts_until_failure = random.Random(rank), Transfer.post, []
    generator = torch.Generator().manual_seed(0)
    trees = [[torch.randn(size, generator=generator) for size in (5000, 7, 9000, *[4096] * 20)] for _ in range(n)]

    def post_late(transfer):
        time.sleep(delays.choice([0, 0, 0, 0.002]))
        if posts_until_failure and not posts_until_failure.pop():
            raise ZeroDivisionError("a failure in mid-call")
        post(transfer)

    with (
        without_shared_memory(),
        launch_as({"GROUP_RANK": str(rank // 2)}),
        mock.patch.object(Transfer, "post", post_late),
    ):
        for pipeline, fails in ((PIPELINES["all_to_all"], True), (PIPELINES["ring"], False)):
            if fails:
                posts_until_failure += range(30 * (rank == 1))
                with pytest.raises(ZeroDivisionError if rank == 1 else pc.PeerLostError, match="mid-call"):
                    pipeline(trees[rank])
            expected = pc.simulate(pipeline, trees, nodes=2).trees[rank]
            torch.testing.assert_close(pipeline(trees[rank]), expected, rtol=0, atol=0)


@on_ranks(4, way=("hook", "plain"))
def test_a_rank_that_has_joined_keeps_the_order_of_the_others(rank, n, way):
    module, pipeline = build_layers([64] * 9), pc.chain(BUCKETS, pc.shard(), pc.all_to_all_avg())
    x = torch.ones(1, 64)
    expected = torch.autograd.grad(module(x).sum(), module[0].weight)[0] * 3 / 4
    with without_shared_memory():
        group = connect_nodes((0, 0, 1, 1))
        if way == "plain":
            model, joinable = module, pc.attach(pipeline, module, group=group, replicas="trust")
        else:
            model = joinable = synchronize(module, way, pipeline, group)
        with Join([joinable]):
            for _ in range(4 if rank else 2):
                model.zero_grad()
                model(x).sum().backward()
    if rank:
        torch.testing.assert_close(module[0].weight.grad, expected)
