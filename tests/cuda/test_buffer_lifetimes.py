"""Tests that buffers are reused at once and safely on every NCCL backend; the legacy one would delay their reuse."""

import gc
import weakref
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from ptcollect.engine.distributed.transfers import Transfer
from ptcollect.engine.distributed.transports.nccl import StreamOrderedTransport
from ptcollect.foundation.torch_internals import groups
from tests.cuda.peak_memory import WITHOUT_LARGE_VALUES
from tests.cuda.process_groups import EAGER, HAS_LEGACY_NCCL, run_on_gpus
from tests.cuda.standins.counters import read_counters
from tests.cuda.training import build_sgd, wrap_model
from tests.engine.distributed.test_garbage import TEXTS, check_garbage
from tests.gpu.devices import allow_aborts, needs_standins
from tests.gpu.placement import find_gpu
from tests.support.ranks import GROUP_TIMEOUT

LAGGING = WITHOUT_LARGE_VALUES | {"STANDIN_LAG": "inf"}  # the device is a whole step behind the host
SQRT8 = pc.chain(pc.bucketize("16MiB"), pc.compress("sqrt8"), pc.average())
CHAIN = pc.chain(pc.bucketize("16MiB"), pc.shard(), pc.compress("sqrt8"), pc.all_to_all_avg())
BF16 = pc.chain(pc.bucketize("16MiB"), pc.compress("bf16"), pc.average())


def measure_delayed_bytes(rank, n, way, pipeline):
    """Return the most memory that is freed but not reusable at any launch of a step, over the gradient's size."""
    with torch.device("cuda"):
        model = nn.Sequential(*(nn.Linear(2048, 2048, bias=False) for _ in range(16)))
        x = torch.zeros(1, 2048)
    gradient_bytes = 4 * sum(param.numel() for param in model.parameters())
    model = wrap_model({"direct": "plain", "hook": "ddp"}.get(way, way), model)
    optimizer, delayed, post = build_sgd(model), [], Transfer.post
    if way == "hook":
        model.register_comm_hook(None, pc.as_ddp_hook(pipeline, model))
    elif way != "direct":
        pc.attach(pipeline, model, optimizer, replicas="trust")

    def post_and_measure(transfer):
        post(transfer)
        statistics = torch.cuda.memory_stats()
        delayed.append(statistics["active_bytes.all.current"] - statistics["allocated_bytes.all.current"])

    for _ in range(3):
        delayed.clear()
        with mock.patch.object(Transfer, "post", post_and_measure):
            optimizer.zero_grad()
            model(x).sum().backward()
            if way == "direct":
                pipeline([param.grad for param in model.parameters()])
        torch.cuda.synchronize()
        optimizer.zero_grad()
        torch.cuda.empty_cache()
    return max(delayed) / gradient_bytes


@needs_standins("a device that lags behind the host")
@pytest.mark.parametrize(
    ("way", "pipeline", "nodes"),
    [("direct", CHAIN, 2), ("hook", CHAIN, 2), ("ddp", BF16, 1), ("fsdp", SQRT8, 2), ("hsdp", SQRT8, 2)],
    ids=["direct", "hook", "ddp", "fsdp", "hsdp"],
)
def test_no_buffer_waits_for_the_device_before_it_is_reused(way, pipeline, nodes):
    options = {"nodes": nodes, "environment": LAGGING, "way": way, "pipeline": pipeline}
    assert max(run_on_gpus(2 * nodes, measure_delayed_bytes, **options)) <= 0.02


def measure_pool(rank, n):
    with torch.device("cuda"):
        model = nn.Sequential(*(nn.Linear(4096, 4096, bias=False) for _ in range(64)))
        x = torch.zeros(1, 4096)
    model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    pc.attach("sqrt8", model, replicas="trust")
    for _ in range(3):
        torch.cuda.empty_cache()
        model.zero_grad()
        model(x).sum().backward()
        torch.cuda.synchronize()
    return sum(segment["total_size"] for segment in torch.cuda.memory_snapshot() if segment["stream"])


@needs_standins("tensors of gigabytes without values")
def test_the_side_stream_reserves_a_tenth_of_4_gb_of_gradients():
    assert 0 < max(run_on_gpus(4, measure_pool, nodes=2, environment=LAGGING)) <= 0.4e9


def check_no_garbage(rank, n):
    gc.freeze()  # makes the collections fast
    for index, text in enumerate(TEXTS):
        check_garbage(text, ("direct", "ddp", "plain")[index % 3], "cuda")


def test_a_step_leaves_no_tensor_in_a_cycle():
    run_on_gpus(4, check_no_garbage, nodes=2, environment=EAGER)


def check_failure_in_flight(rank, n):
    """Fail while another bucket's buffers are in use. Then reuse all memory, which the stand-ins check for races."""
    pipeline = pc.chain(pc.bucketize("4KiB"), pc.shard(), pc.ring_reduce())
    tree = [torch.full((1024,), float(rank), device="cuda") for _ in range(4)]
    pipeline(tree)
    torch.cuda.synchronize()
    allow_aborts()
    start, launches = StreamOrderedTransport.start_collective, []

    def fail_second_launch(transport, kind, *tensors):
        launches.append(kind)
        if len(launches) == 2:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return start(transport, kind, *tensors)

    with (
        mock.patch.object(StreamOrderedTransport, "start_collective", fail_second_launch),
        pytest.raises((torch.OutOfMemoryError, pc.PeerLostError), match="CUDA out of memory"),
    ):
        pipeline(tree)
    gc.collect()
    reused = []
    reserved = torch.cuda.memory_reserved()
    while torch.cuda.memory_reserved() == reserved:  # until the cache has no free block left
        reused.append(torch.zeros(512, device="cuda"))


@needs_standins("finds races")
def test_the_buffers_of_a_failed_call_are_reused_without_a_race():
    run_on_gpus(4, check_failure_in_flight, nodes=2, environment=EAGER)


def check_holding(rank, n):
    device = torch.device("cuda", find_gpu(rank))
    store = dist.PrefixStore("holding", groups.get_store(dist.group.WORLD))
    backend = groups.connect_device("nccl", store, rank, n, GROUP_TIMEOUT, device, dist.group.WORLD)
    transport = StreamOrderedTransport("nccl", backend, device, GROUP_TIMEOUT)

    def launch():
        given = torch.ones(4, device=device)
        operations = transport.start_collective("all_gather", torch.empty(4 * n, device=device), given)
        return operations, weakref.ref(given.untyped_storage())

    (operation,), waited = launch()
    assert waited() is not None
    operation.wait()
    assert waited() is None
    abandoned = launch()[1]
    assert abandoned() is not None
    torch.cuda.synchronize()
    dist.barrier(device_ids=[device.index])
    transport.close()
    assert abandoned() is None


@pytest.mark.skipif(not HAS_LEGACY_NCCL, reason="nccl2 holds the tensors itself")
def test_the_transport_holds_tensors_until_their_wait_or_the_abort():
    run_on_gpus(2, check_holding)


def check_aborts(rank, n):
    pipeline, x, start = pc.parse("sqrt8"), torch.ones(4096, device="cuda"), StreamOrderedTransport.start_collective
    pipeline(x)
    torch.cuda.synchronize()
    allow_aborts()

    def fail_between_nodes(transport, kind, *tensors):
        if rank == 3 and kind == "all_to_all":
            raise torch.OutOfMemoryError("CUDA out of memory")
        return start(transport, kind, *tensors)

    with (
        mock.patch.object(StreamOrderedTransport, "start_collective", fail_between_nodes),
        pytest.raises(torch.OutOfMemoryError if rank == 3 else pc.PeerLostError, match="CUDA out of memory"),
    ):
        pipeline(x)
    dist.barrier(device_ids=[rank])
    assert read_counters()["nccl aborts"] == 2


@needs_standins("STANDIN_ABORT_WAITS")
def test_each_communicator_is_aborted_once_although_an_abort_waits_for_the_other():
    run_on_gpus(4, check_aborts, nodes=2, environment=EAGER | {"STANDIN_ABORT_WAITS": "1"})
