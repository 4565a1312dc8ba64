"""Tests the creation of CUDA contexts and NCCL communicators, and the clean shutdown of a process group."""

from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from ptcollect.engine.distributed import engine
from ptcollect.engine.distributed import private_group as draining
from ptcollect.engine.distributed.transports.nccl import StreamOrderedTransport
from ptcollect.foundation.torch_internals.groups import get_store, set_group_timeout
from tests.cuda.cpp_warnings import show_cpp_warnings
from tests.cuda.process_groups import EAGER, HAS_LEGACY_NCCL, LAZY_NCCL, NCCL2, connect, run_on_gpus
from tests.cuda.standins.counters import HAS_COUNTERS, count_overlapping_launches, list_contexts, read_counters
from tests.cuda.training import (
    build_model,
    build_sgd,
    gather_weights,
    measure_error,
    train,
    train_new_model,
    train_on_cpu,
    wrap_model,
)
from tests.gpu.devices import needs_standins


def check_contexts(rank, n):
    dist.init_process_group("nccl")
    device = torch.device("cuda", rank)
    cases = [("dense", {}), ("int8", {}), ("recipes.diloco(2)", {}), ("recipes.diloco(2)", {"offload": True})]
    cases += [("recipes.streaming_diloco(4, delay=1)", {})]
    for pipeline, options in cases:
        for model in (build_model().to(device), nn.parallel.DistributedDataParallel(build_model().to(device), [rank])):
            optimizer = build_sgd(model)
            handle = pc.attach(pipeline, model, optimizer, **options)
            train(model, optimizer, range(9), device)  # the eighth compares the replicas
            handle.finish()
            handle.state_dict()
            handle.remove()
    for reducer in (pc.ring_reduce(), pc.all_reduce()):
        assert reducer(torch.full((5,), float(rank), device=device)).tolist() == [0.5] * 5
    dist.destroy_process_group()
    assert list_contexts() == [rank]


@needs_standins("several GPUs")
def test_a_rank_that_never_sets_its_device_creates_no_context_on_gpu_0():
    run_on_gpus(2, check_contexts, backend=None, environment=EAGER)


MESH_GROUPS = ["shards"] if HAS_LEGACY_NCCL else ["world", "shards", "replicas"]  # nccl2 connects unused groups too


def count_communicators(rank, n, wrapper, pipeline, eager=False, **options):
    connect(eager=eager)
    model = wrap_model(wrapper, build_model())
    optimizer = build_sgd(model)
    pc.attach(pipeline, model, optimizer, **options)
    train(model, optimizer, range(2))
    count = read_counters()["nccl communicators"]
    assert measure_error(gather_weights(model), train_on_cpu(n, 2)) < 0.02
    dist.destroy_process_group()
    assert read_counters()["nccl communicators alive"] == 0
    return count


@needs_standins("counters")
@pytest.mark.parametrize(
    ("wrapper", "pipeline", "nodes", "options", "users", "private"),
    [
        ("ddp", "int8", 1, {}, ["world"], ["world"]),
        ("ddp", "dense", 2, {}, ["world"], ["world"]),
        ("ddp", "int8", 2, {}, ["world"], ["node", "between nodes"]),
        ("ddp", "int8", 2, {"group": "nodes", "eager": True}, ["world", "node"], ["between nodes"]),
        ("fsdp", "int8", 2, {}, ["world"], ["node", "between nodes"]),
        ("hsdp", "int8", 2, {"group": "nodes"}, MESH_GROUPS, ["replicas"]),
    ],
)
def test_only_nccl_communicators_that_are_used_are_created(wrapper, pipeline, nodes, options, users, private):
    setup = {"backend": None, "nodes": nodes, "environment": EAGER}
    counts = run_on_gpus(4, count_communicators, **setup, wrapper=wrapper, pipeline=pipeline, **options)
    assert counts == [len(users) + len(private)] * 4


def check_overlap(rank, n):
    model, overlapping = build_model(), []
    model[0][0].weight.register_hook(lambda _: overlapping.append(count_overlapping_launches()))
    model = wrap_model("ddp", model, bucket_cap_mb=1e-4)
    optimizer = build_sgd(model)
    pc.attach(pc.all_reduce(), model, optimizer)
    train(model, optimizer, range(4))
    assert overlapping[-1] >= 3


@needs_standins("counters")
def test_backward_does_not_wait_for_earlier_buckets():
    run_on_gpus(2, check_overlap)


def check_commits(rank, n):
    unawaited, commit = [], StreamOrderedTransport.commit

    def record_commit(transport):
        unawaited.append(count_overlapping_launches())
        commit(transport)

    x = torch.full((5,), float(rank), device="cuda")
    with mock.patch.object(StreamOrderedTransport, "commit", record_commit):
        started = [reducer.start(x) for reducer in (pc.ring_reduce(), pc.all_reduce())]
        assert count_overlapping_launches() == 3  # the caller's stream has waited for none of them
        assert [pending.wait()[0].tolist() for pending in started] == [[0.5] * 5] * 2
        assert unawaited == [0, 0]
        for pipeline in ("int8", "recipes.streaming_diloco(4, fragments=2, delay=1)"):
            for wrapper in ("ddp", "plain"):
                train_new_model(wrapper, pipeline, 6)
    assert set(unawaited[2:]) == {0}


@needs_standins("counters")
def test_the_event_awaited_at_shutdown_is_recorded_after_all_nccl_launches_of_a_call():
    run_on_gpus(2, check_commits, environment=EAGER)


def check_timeout(rank, n):
    for timeout in (timedelta(seconds=700), timedelta(seconds=800)):
        set_group_timeout(dist.group.WORLD, timeout)
        pc.all_reduce()(torch.ones(1, device="cuda")).item()
        (transport,) = engine._communicator_of(dist.group.WORLD).groups.private[None]._devices.values()
        assert transport._backend.options._timeout == timeout


def test_the_private_communicator_follows_the_users_timeout():
    run_on_gpus(2, check_timeout)


def check_normal_end(rank, n):
    show_cpp_warnings()
    assert pc.ring_reduce()(torch.full((5,), float(rank), device="cuda")).tolist() == [1.0] * 5
    draining._LINGER_SECONDS = 3600.0  # a busy machine cannot make a rank give up, and a sleep counts as a hang
    dist.destroy_process_group()
    if HAS_COUNTERS:
        assert read_counters()["nccl communicators alive"] == 0


@pytest.mark.parametrize("backend", ["nccl", "cpu:gloo,cuda:nccl", NCCL2, LAZY_NCCL])
def test_destroying_the_group_on_all_ranks_neither_stalls_nor_warns(backend):
    run_on_gpus(3, check_normal_end, backend=backend)


def check_lone_end(rank, n):
    show_cpp_warnings()
    store = get_store(dist.group.WORLD)
    if HAS_COUNTERS:
        users = read_counters()["nccl communicators alive"]  # nccl2 has connected the default group
    mean = pc.ring_reduce()(torch.full((5,), float(rank), device="cuda"))
    if rank:
        store.wait(["ended"])
    engine._end_all()  # as at the exit of the process
    if HAS_COUNTERS:
        assert read_counters()["nccl communicators alive"] == users
    store.set("ended", "")
    assert mean.tolist() == [0.5] * 5


@pytest.mark.parametrize("backend", ["nccl", NCCL2])
def test_a_rank_that_exits_first_finishes_its_transfers_without_waiting_for_peers(backend):
    run_on_gpus(2, check_lone_end, backend=backend)
