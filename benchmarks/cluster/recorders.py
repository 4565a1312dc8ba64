"""Mocks of NCCL, gloo and Triton that record their operations in the device trace (the journal)."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial, partialmethod
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.cluster import stand_ins
from benchmarks.cluster.journal import add_entry, uncounted
from benchmarks.cluster.null_device import DEVICE
from ptcollect.adapters.parameters import slices
from ptcollect.adapters.parameters.mirror import Mirror
from ptcollect.codecs import Key
from ptcollect.foundation.torch_internals import groups
from ptcollect.kernels import gpu
from ptcollect.kernels.hop import Kind

_callback_stream: ContextVar[torch.Stream | None] = ContextVar("callback_stream", default=None)


class Work:
    """A mock NCCL work handle that logs a collective's launch, and each `wait` call, in the device trace.

    The collective is modeled as running in its communicator's stream.
    """

    _numbers = itertools.count(1)

    @uncounted()
    def __init__(self, pattern: str, ranks: list[int], nbytes: int, communicator: object) -> None:
        self._number = next(self._numbers)
        local_ranks = sum(rank < stand_ins.NODE_SIZE for rank in ranks)
        add_entry("collective", pattern, nbytes, len(ranks), local_ranks, communicator, self._number)

    def wait(self, *_: Any) -> bool:
        add_entry("wait_work", self._number)
        return True

    def is_completed(self) -> bool:
        return True


class RecordingNccl(stand_ins.Nccl):
    _last_sender = 0

    def allreduce(self, tensors: list[Tensor], *_: Any) -> Work:
        return Work("all_reduce", self._ranks, tensors[0].nbytes, id(self))

    def _launch(self, pattern: str, output: Tensor, source: Tensor, *_: Any) -> Work:
        return Work(pattern, self._ranks, max(output.nbytes, source.nbytes), id(self))

    alltoall_base = all_to_all_single = partialmethod(_launch, "all_to_all")
    _allgather_base = all_gather_single = partialmethod(_launch, "all_gather")
    _reduce_scatter_base = reduce_scatter_single = partialmethod(_launch, "reduce_scatter")

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> None:
        super().recv(tensors, peer, tag)
        self._last_sender = self._ranks[peer]

    @uncounted()
    def _end_coalescing(self, *_: Any) -> Work:
        sends, self._sends = dict(self._sends), []
        # In a ring over all ranks, rank 0 sends within its node and receives from another.
        is_ring = max(sends, default=0) < stand_ins.NODE_SIZE <= self._last_sender
        return Work("ring" if is_ring else "exchange", [0, *sends], sum(sends.values()), id(self))


class RecordingGloo(stand_ins.Gloo):
    def send(self, tensors: list[Tensor], peer: int, tag: int) -> stand_ins.FinishedWork:
        add_entry("control")
        return super().send(tensors, peer, tag)


def install_recorders(node_size: int) -> None:
    """Replace the counting mocks with recording ones. Call this before `stand_ins.join_job`."""
    stand_ins.NODE_SIZE, stand_ins.Nccl, stand_ins.Gloo = node_size, RecordingNccl, RecordingGloo
    stand_ins.run_user_collective = _record_user_collective
    groups.connect_device = partial(_connect_device, groups.connect_device)
    gpu.launch_hop, gpu.sum_packets = partial(_record_hop, gpu.launch_hop), partial(_record_sum, gpu.sum_packets)
    sys.modules["ptcollect.reducers.replicas"]._digest = lambda leaf: bytes(16)  # hashing 8B weights takes too long
    # The host's copy of DiLoCo's state would take 10 GB here, and none of the device's memory.
    Mirror.follow_init = lambda *_: None
    slices.copy_to_host = lambda tensors: [torch.empty_like(x, device="meta") for x in tensors]
    Key.generator = lambda *_, **__: torch.Generator()  # the device has none


def add_callback_stream(hook: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the DDP communication hook `hook` so that its futures' callbacks run in a side stream, as on CUDA."""
    side_stream = torch.Stream(DEVICE)

    def run_hook(state, bucket):  # DDP rejects annotations that are strings
        main_stream, token = torch.accelerator.current_stream(), _callback_stream.set(side_stream)
        try:
            return hook(state, bucket)
        finally:
            _callback_stream.reset(token)
            torch.accelerator.set_stream(main_stream)

    return run_hook


def _connect_device(
    connect: Callable[..., Any],
    name: str,
    store: dist.Store,
    rank: int,
    size: int,
    timeout: Any,
    target: Any,
    group: dist.ProcessGroup,
    subset: Any = None,
    group_name: str | None = None,
) -> RecordingNccl:
    """Create a mock NCCL communicator with `connect`, and replace its guessed global ranks with the actual ones."""
    backend = connect(name, store, rank, size, timeout, target, group, subset, group_name)
    backend._ranks = subset or dist.get_process_group_ranks(group)
    return backend


@uncounted()
def _record_user_collective(pattern: str, returns_tensors: bool, *args: Any) -> Any:
    operands = [arg if isinstance(arg, list) else [arg] for arg in args[:2]]
    sizes = [x.nbytes for operand in operands for x in operand if isinstance(x, Tensor)]
    group = next(dist.ProcessGroup.unbox(arg) for arg in args if isinstance(arg, torch.ScriptObject))
    if pattern == "one_pass":
        pattern = "all_gather" if sizes[0] > sizes[-1] else "reduce_scatter"
    work = Work(pattern, dist.get_process_group_ranks(group), max(sizes), f"user{group.group_name}")
    if any(arg is False for arg in args[2:]):  # async_op
        work.wait()
    if (stream := _callback_stream.get()) is not None:
        torch.accelerator.set_stream(stream)
        work.wait()
    future = torch.futures.Future()
    future.set_result(operands[0])
    boxed = torch._C._distributed_c10d._create_work_from_future(future).boxed()
    return (args[0], boxed) if returns_tensors else boxed


def _record_hop(launch_hop: Callable[..., None], plan: gpu.HopPlan, hop: Any, packet: Tensor | None) -> None:
    launch_hop(plan, hop, packet)
    _add_hop_entries(plan, hop, packet)


@uncounted()
def _add_hop_entries(plan: gpu.HopPlan, hop: Any, packet: Tensor | None) -> None:
    form, variant = plan.form, plan.variant
    rows = [hop.x if variant.x else None, hop.carried if variant.carried else None, hop.residual, hop.out]
    rows += [hop.residual] * variant.adds_residual
    moved = sum(row.numel * row.segments.dtype.itemsize for row in rows if row is not None)
    moved += sum(x.nbytes for x in (packet, hop.received) if x is not None)
    name = "encode" if variant.encodes else "decode" if variant.received else "add_residual"
    add_entry("kernel", f"triton::{name}{'' if variant.vectorized else '_scalar'}", moved)
    if variant.encodes and form.kind is Kind.INT4:  # the unpacked codes are written and read once
        add_entry("kernel", "triton::pack_nibbles", 2 * hop.x.numel)


def _record_sum(sum_packets: Callable[..., None], form: Any, packets: Tensor, out: Tensor, *args: Any) -> None:
    sum_packets(form, packets, out, *args)
    add_entry("kernel", "triton::sum_packets", packets.nbytes + out.nbytes)
