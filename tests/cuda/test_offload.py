"""Tests offloading of pipeline state to the CPU with ``offload=True``.

A step must copy only the tensors that it reads or writes, and must use a bounded amount of pinned memory.
"""

import math
from dataclasses import dataclass
from unittest import mock

import torch
from torch.distributed.tensor import Shard, distribute_tensor
from torch.utils._python_dispatch import TorchDispatchMode

import ptcollect as pc
from ptcollect.foundation.leaves import pinned
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.transforms.parameters.streaming_diloco import StreamingDiLoCo
from tests.cuda.process_groups import run_on_gpus
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.cuda.training import build_mesh
from tests.gpu.devices import needs_standins

MEAN = pc.all_gather_avg()


def make_parameters():
    generator = torch.Generator().manual_seed(0)
    shapes = {"a": (30, 20), "b": (500,), "conv": (4, 3, 5, 5), "scalar": (), "empty": (0, 3), "half": (33,)}
    params = {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}
    conv = params["conv"].contiguous(memory_format=torch.channels_last)
    return params | {"conv": conv, "half": params["half"].bfloat16(), "ones": torch.ones(9), "count": torch.arange(3)}


def take_local_step(params, rank, step, nan_step=None):
    generator = torch.Generator().manual_seed(100 * step + rank)
    for param in params.values():
        if param.is_floating_point():
            param.add_(torch.randn(param.shape, generator=generator).to(param))
    if (rank, step) == (1, nan_step):
        params["a"].fill_(math.nan)


@dataclass(frozen=True, repr=False)
class Recenter(StreamingDiLoCo):
    """A `StreamingDiLoCo` subclass that, unlike its base class, reads parameters outside the current fragment."""

    async def update(self, inner, tree, state, context):
        shift = 0 if self.quiet(context.step) else tree["a"].max() + tree["b"].max()
        return await super().update(inner, tree | {"scalar": tree["scalar"] + shift}, state, context)


def halve(tree):
    return {name: leaf / 2 if leaf.is_floating_point() else leaf for name, leaf in tree.items()}


def list_cases():
    """Return the test cases as ``(pipeline, nan_step)`` pairs.

    `nan_step` is the step at which the test injects NaN into one rank's weights, or None for no injection.
    """
    streaming, delayed = pc.streaming_diloco(4), pc.streaming_diloco(4, delay=1)
    return [
        (pc.chain(pc.diloco(3), MEAN), None),
        (pc.chain(streaming, MEAN), None),
        (pc.chain(pc.bucketize(), delayed, MEAN), None),
        (pc.chain(pc.streaming_diloco(4, fragments=3, delay=2, alpha=0.5), MEAN), None),
        (pc.chain(pc.streaming_diloco(4, fragments=1, delay=1), MEAN), None),
        (pc.chain(streaming, pc.gossip_avg("ring")), None),
        (pc.chain(streaming, MEAN), 4),
        (pc.chain(streaming, pc.skip_nonfinite(zeros=True), MEAN), 4),
        (pc.chain(streaming, MEAN, pc.stateless(halve)), None),
        (pc.chain(Recenter(4), MEAN), None),
    ]


def check_results(rank, n):
    pinned.BUFFER_BYTES = 1024  # so that leaves span buffers
    for pipeline, nan_step in list_cases():
        trees = [make_parameters() for _ in range(n)]
        states = [pipeline.init(tree) for tree in trees]
        params = {name: param.cuda() for name, param in make_parameters().items()}
        state = pc.sync_params(pipeline, params, None, offload=True)
        for step in range(10):
            for each, tree in [(rank, params), *enumerate(trees)]:
                take_local_step(tree, each, step, nan_step)
            state = pc.sync_params(pipeline, params, state, offload=True)
            run = pc.simulate(pipeline, trees, states)
            trees, states = run.trees, run.states
            exactly = {"rtol": 0, "atol": 0, "equal_nan": True, "check_device": False}
            torch.testing.assert_close(params, trees[rank], **exactly, msg=f"{pipeline!r} in step {step}")


def test_offloaded_outer_steps_match_the_simulator_bitwise():
    run_on_gpus(2, check_results)


def count_copies(pipeline, params):
    """Return the host-device traffic of two steady-state rounds, by counter name, in units of the model size."""
    state = pc.sync_params(pipeline, params, None, offload=True)
    for step in range(12):
        if step == 4:
            before = read_counters()
        state = pc.sync_params(pipeline, params, state, offload=True)
    model_bytes = sum(local(param).nbytes for param in params.values())
    return {name: count / model_bytes for name, count in (read_counters() - before).items() if " bytes to " in name}


def check_copies(rank, n):
    params = {name: torch.zeros(64, 8, device="cuda") for name in "abcd"}
    for stage in (pc.diloco(4), pc.streaming_diloco(4, fragments=4), pc.streaming_diloco(4, delay=1)):
        assert count_copies(pc.chain(stage, MEAN), params) == {"pinned bytes to host": 2, "pinned bytes to device": 2}


@needs_standins("counters")
def test_a_round_moves_the_model_once_each_way_through_pinned_memory():
    run_on_gpus(2, check_copies)


def check_shards(rank, n):
    mesh, pipeline = build_mesh("hsdp"), pc.chain(pc.streaming_diloco(2, outer=pc.sgd(1.0)), MEAN)
    params = {name: distribute_tensor(torch.zeros(4, 2), mesh["shard"], [Shard(0)]) for name in "ab"}
    options = {"offload": True, "group": mesh["replicate"]}
    state = pc.sync_params(pipeline, params, None, **options)
    for param in params.values():
        local(param).add_(rank + 1)
    if HAS_COUNTERS:
        before = read_counters()
    pc.sync_params(pipeline, params, state, **options)
    if HAS_COUNTERS:
        assert (read_counters() - before)["pinned bytes to host"] == local(params["b"]).nbytes
    assert [local(param).unique().tolist() for param in params.values()] == [[rank + 1], [rank % 2 + 2]]


def test_offload_copies_only_the_local_shards_of_the_current_fragment():
    run_on_gpus(4, check_shards)


class LateDevice(TorchDispatchMode):
    """A dispatch mode that delays each asynchronous device-to-host copy until the host waits for a later event."""

    def __init__(self):
        super().__init__()
        self.pending = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func is torch.ops.aten.copy_.default and args[0].is_cpu and args[1].is_cuda and args[2:] == (True,):
            self.pending.append(args[:2])
            return args[0].fill_(-1)
        return func(*args, **kwargs or {})

    def record_event(self):
        copies = list(self.pending)
        return mock.Mock(synchronize=lambda: [target.copy_(source) for target, source in copies])


def check_waits(rank, n):
    pinned.BUFFER_BYTES = 1024
    expected = [torch.arange(size, dtype=torch.float32) for size in (3, 1000, 70)]
    tensors = [tensor.cuda() for tensor in expected]
    with LateDevice() as device, mock.patch.object(torch.cuda.Stream, "record_event", device.record_event):
        copies = pinned.copy_to_host(tensors)
    assert device.pending
    torch.testing.assert_close(copies, expected)


def test_the_host_waits_for_a_copy_before_it_reads_it():
    run_on_gpus(1, check_waits)


def check_pinned_memory(rank, n):
    pinned.BUFFER_BYTES = 1 << 16
    params = {f"w{index}": torch.zeros(40_000 + 1000 * index, device="cuda") for index in range(8)}
    before = read_counters()
    for stage in (pc.diloco(4), pc.streaming_diloco(4, delay=1)):
        count_copies(pc.chain(stage, MEAN), params)
    # Two buffers each way, and the allocator's smaller sizes for the ends of leaves.
    assert 0 < (read_counters() - before)["pinned bytes"] <= 8 * pinned.BUFFER_BYTES


@needs_standins("counters")
def test_pinned_memory_does_not_grow_with_the_model_or_the_rounds():
    run_on_gpus(2, check_pinned_memory)
