"""Tests that groups end and failed calls raise while a CUDA graph uses their communicators."""

import gc
import time
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.engine.distributed import engine
from ptcollect.engine.distributed import private_group as draining
from ptcollect.engine.distributed.transports import nccl as stream_ordered
from tests.cuda.graphs import capture_graph
from tests.cuda.process_groups import EAGER, connect, run_on_gpus
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.gpu.devices import allow_aborts
from tests.support.ranks import GROUP_TIMEOUT


def check_destruction(rank, n, fate):
    gc.unfreeze()  # the launcher freezes its objects, after which older torch cannot rule out a hidden graph
    mean, x = pc.all_reduce(), torch.full((8,), 2.0 * rank, device="cuda")
    mean(x)
    graph, result = capture_graph(lambda: mean(x))
    with torch.cuda.stream(torch.cuda.Stream(priority=-1)):  # no other stream waits for it
        graph.replay()
        replayed = torch.cuda.current_stream().record_event()
    if fate == "deleted":
        del graph
    if fate == "frozen":
        gc.freeze()
    dist.destroy_process_group()
    assert replayed.query()
    assert result.tolist() == [1.0] * 8
    if HAS_COUNTERS:
        assert read_counters()["nccl waits for a graph"] == 0
        assert read_counters()["nccl communicators alive"] == (0 if fate == "deleted" else 1)


@pytest.mark.parametrize("fate", ["alive", "frozen", "deleted"])
def test_destroying_the_group_waits_for_replays_and_closes_what_no_graph_uses(fate):
    run_on_gpus(2, check_destruction, environment=EAGER, fate=fate)


def fail(grads):
    raise torch.OutOfMemoryError("CUDA out of memory")


def check_failure_in_capture(rank, n, has_launched):
    mean, x = pc.all_reduce(), torch.full((8,), 2.0 * rank, device="cuda")
    stages = (mean, pc.stateless(fail)) if has_launched else (pc.stateless(fail), mean)
    mean(x)
    with pytest.raises((torch.OutOfMemoryError, pc.PeerLostError), match="out of memory"):
        capture_graph(lambda: pc.chain(*stages)(2 * x))


@pytest.mark.parametrize("has_launched", [False, True])
def test_a_call_that_fails_in_a_capture_raises(has_launched):
    run_on_gpus(2, check_failure_in_capture, environment=EAGER, has_launched=has_launched)


def check_eager_failure(rank, n):
    mean, x = pc.all_reduce(), torch.full((8,), 2.0 * rank, device="cuda")
    mean(x)
    graph, _ = capture_graph(lambda: mean(x))
    graph.replay()
    allow_aborts()

    def fail_on_rank_one(grads):
        time.sleep(0.5 * rank)  # until rank 0 has launched
        return fail(grads) if rank else grads

    with pytest.raises((torch.OutOfMemoryError, pc.PeerLostError), match="out of memory"):
        pc.chain(pc.stateless(fail_on_rank_one), mean)(x)
    torch.cuda.synchronize()  # rank 0's all-reduce has no partner, so only an abort ends it
    del graph


def test_an_eager_call_that_fails_beside_a_graph_raises_and_frees_the_gpu():
    run_on_gpus(2, check_eager_failure, environment=EAGER, may_abort=[0])


def check_lone_capture(rank, n):
    connect()
    mean, x = pc.all_reduce(), torch.ones(8, device="cuda")
    mean(x)
    if rank == 0:
        with pytest.raises(pc.PeerLostError, match="All ranks must capture together"):
            capture_graph(lambda: mean(2 * x))
    dist.destroy_process_group()


def test_a_rank_that_captures_alone_is_told_so():
    run_on_gpus(2, check_lone_capture, backend=None, environment=EAGER)


def check_frozen_graph(rank, n, can_name_graph):
    mean, x = pc.all_reduce(), torch.full((8,), 2.0 * rank, device="cuda")
    mean(x)
    graph = torch.cuda.CUDAGraph()
    gc.freeze()
    other = torch.cuda.CUDAGraph()
    if not can_name_graph:  # as on older releases
        torch.cuda.CUDAGraph.get_currently_capturing_graph = mock.Mock(side_effect=AttributeError)
    with torch.cuda.graph(graph):
        result = mean(x)
    graph.replay()
    del other
    dist.destroy_process_group()
    assert result.tolist() == [1.0] * 8
    if HAS_COUNTERS:
        assert read_counters()["nccl waits for a graph"] == 0


@pytest.mark.parametrize("can_name_graph", [True, False])
def test_a_frozen_graph_beside_a_visible_one_does_not_hang_the_end(can_name_graph):
    run_on_gpus(2, check_frozen_graph, environment=EAGER, can_name_graph=can_name_graph)


def sum_waits_at_end(rank, n):
    """End two groups whose transfers never finish, and return the seconds that this takes on a virtual clock."""
    for group in (None, dist.new_group(timeout=GROUP_TIMEOUT)):
        pc.all_reduce()(torch.ones(8, device="cuda"), group=group)
    torch.cuda.synchronize()
    pauses = []
    clock = SimpleNamespace(monotonic=lambda: 1.0 + sum(pauses), sleep=lambda seconds: pauses.append(max(seconds, 0.5)))
    allow_aborts()
    with (
        mock.patch.object(torch.cuda.Event, "query", return_value=False),
        mock.patch.object(engine, "monotonic", clock.monotonic, create=True),
        mock.patch.object(draining, "time", clock),
        mock.patch.object(stream_ordered, "time", clock),
    ):
        dist.destroy_process_group()
    return sum(pauses)


def test_all_communicators_share_one_deadline_at_the_end():
    timeout = GROUP_TIMEOUT.total_seconds()
    for seconds in run_on_gpus(2, sum_waits_at_end, environment=EAGER):
        assert timeout <= seconds <= timeout + 5  # each group also has two fixed pauses
