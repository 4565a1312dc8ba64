"""Mocks of NCCL, gloo and Triton that count calls, so that one process can act as rank 0 of a job on 8-GPU nodes."""

from __future__ import annotations

import bisect
import ctypes
import importlib.machinery
import os
import sys
import time
import types
from collections import Counter
from functools import partial
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.cluster.null_device import DEVICE
from benchmarks.cluster.python_backends import coalesce_batches
from ptcollect.engine.distributed.rendezvous import Rendezvous
from ptcollect.kernels import gpu

NODE_SIZE = 8
USER_COLLECTIVES = {
    "allreduce_": "all_reduce",
    "broadcast_": "one_pass",
    "_allgather_base_": "one_pass",
    "_reduce_scatter_base_": "one_pass",
    "allgather_into_tensor_coalesced_": "one_pass",
    "alltoall_base_": "all_to_all",
}
"""The operators of c10d that DDP, FSDP2 and torchft call, with their pattern for `count_collective`."""

counts: Counter[str] = Counter()
nccl_peers: set[int] = set()
"""The global ranks to which NCCL would open a point-to-point connection."""
gloo_sockets: set[tuple[Gloo, int, int]] = set()
"""The backend, peer and device of each connection that gloo would open."""
_libraries: list[torch.library.Library] = []  # a library that is freed takes its kernels with it


class FinishedWork:
    def wait(self, *_: Any) -> bool:
        return True

    is_completed = wait


FINISHED = FinishedWork()


def count_collective(pattern: str, ranks: list[int], nbytes: int) -> None:
    """Add one collective to the counters of launches and of bytes sent to other nodes.

    The byte count covers the whole node, assuming that each rank of the node runs an equivalent collective.

    Args:
        pattern: ``all_to_all``, ``all_reduce``, or ``one_pass`` around a ring: a reduce-scatter, an all-gather or a
            broadcast.
        ranks: the global ranks of the group, in ascending order.
        nbytes: the size of the larger of input and output.
    """
    counts["launches"] += 1
    local_members = bisect.bisect_left(ranks, NODE_SIZE)
    nodes = len(ranks) // local_members
    if pattern == "all_to_all":  # NCCL makes a send and a receive for each peer
        nccl_peers.update(ranks[1:])
        counts["uplink"] += NODE_SIZE * nbytes * (nodes - 1) // nodes
    elif nodes > 1:  # each group's ring leaves the node once
        groups, passes = NODE_SIZE // local_members, 2 if pattern == "all_reduce" else 1
        counts["uplink"] += groups * nbytes * (len(ranks) - 1) // len(ranks) * passes


class Nccl:
    """A mock ProcessGroupNCCL that counts launches and bytes, and sends nothing.

    If the options lack `global_ranks_in_group`, the group's ranks are assumed to be evenly spaced over the world.
    """

    Options = types.SimpleNamespace

    def __init__(self, store: dist.Store, rank: int, size: int, options: Any) -> None:
        self.options, self._world = options, dist.get_world_size()
        self._ranks = list(getattr(options, "global_ranks_in_group", ()))
        if len(self._ranks) != size:
            self._ranks = list(range(0, self._world, self._world // size))
        self._sends: list[tuple[int, int]] = []
        counts["communicators"] += 1

    def _do_nothing(self, *_: Any) -> None:
        pass

    _start_coalescing = eager_connect_single_device = abort = shutdown = _do_nothing

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> None:
        counts["p2p"] += 1
        self._sends.append((self._ranks[peer], tensors[0].nbytes))

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> None:
        counts["p2p"] += 1

    def _end_coalescing(self, *_: Any) -> FinishedWork:
        counts["launches"] += 1
        for peer, nbytes in self._sends:
            nccl_peers.add(peer)
            if len(self._ranks) > NODE_SIZE or peer >= NODE_SIZE:
                # Every rank sends to the same offset from itself, so this many of a node's messages leave it.
                counts["uplink"] += nbytes * min(peer, self._world - peer, NODE_SIZE)
        self._sends.clear()
        return FINISHED

    def allreduce(self, tensors: list[Tensor], *_: Any) -> FinishedWork:
        count_collective("all_reduce", self._ranks, tensors[0].nbytes)
        return FINISHED

    def allreduce_coalesced(self, tensors: list[Tensor], *_: Any) -> FinishedWork:
        return self.allreduce([torch.empty(sum(x.nbytes for x in tensors), dtype=torch.uint8, device="meta")])

    def alltoall_base(self, output: Tensor, source: Tensor, *_: Any) -> FinishedWork:
        count_collective("all_to_all", self._ranks, source.nbytes)
        return FINISHED

    def _allgather_base(self, output: Tensor, source: Tensor, *_: Any) -> FinishedWork:
        count_collective("one_pass", self._ranks, max(output.nbytes, source.nbytes))
        return FINISHED

    all_to_all_single = alltoall_base
    _reduce_scatter_base = reduce_scatter_single = all_gather_single = _allgather_base


class Gloo:
    """A mock ProcessGroupGloo that copies each sent message into this rank's next pending receive buffer.

    It also counts the sockets that gloo would open. A gloo device connects to all peers at creation or, with
    ``lazy_init``, to each peer on first use.
    """

    _Options = types.SimpleNamespace
    create_device = create_default_device = staticmethod(dict)

    def __init__(self, store: dist.Store, rank: int, size: int, options: Any) -> None:
        self.options, self._size, self._device_count = options, size, len(options._devices)
        self._receive_buffers: list[Tensor] = []
        for index, device in enumerate(options._devices):
            if not device.get("lazy_init"):
                gloo_sockets.update((self, peer, index) for peer in range(1, size))

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> FinishedWork:
        gloo_sockets.add((self, peer, tag % self._device_count))
        self._receive_buffers.append(tensors[0])
        return FINISHED

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> FinishedWork:
        gloo_sockets.add((self, peer, tag % self._device_count))
        counts["control"] += 1
        buffer = self._receive_buffers.pop(0)
        ctypes.memmove(buffer.data_ptr(), tensors[0].data_ptr(), min(buffer.nbytes, tensors[0].nbytes))
        return FINISHED

    def allreduce(self, *_: Any) -> FinishedWork:
        gloo_sockets.update([(self, 1, 0), (self, self._size - 1, 0)])  # the neighbors in its ring
        counts["control"] += 1
        return FINISHED


class TritonKernel:
    """Stands in for `triton.jit`, with or without options, for the kernel that it returns, and for its binary."""

    arg_names = ()
    src = types.SimpleNamespace(signature={})

    def __init__(self, function: Any = None, **_: Any) -> None:
        pass

    def __call__(self, function: Any) -> TritonKernel:
        return self

    def warmup(self, *args: Any, **options: Any) -> TritonKernel:
        return self

    def __getitem__(self, grid: Any) -> Any:
        return self._launch

    def _launch(self, *args: Any, **constants: Any) -> None:
        counts["triton"] += 1


def run_user_collective(pattern: str, returns_tensors: bool, *args: Any) -> Any:
    """Mock a collective on the user's process group: count its launch and bytes, and return a completed work handle.

    The mock's own CPU time is recorded, so that the benchmark can subtract it from the step time.
    """
    start = time.thread_time_ns()
    operands = [arg if isinstance(arg, list) else [arg] for arg in args[:2]]
    nbytes = max([x.nbytes for operand in operands for x in operand if isinstance(x, Tensor)])
    group = next(dist.ProcessGroup.unbox(arg) for arg in args if isinstance(arg, torch.ScriptObject))
    count_collective(pattern, dist.get_process_group_ranks(group), nbytes)
    future = torch.futures.Future()
    future.set_result(operands[0])
    work = torch._C._distributed_c10d._create_work_from_future(future).boxed()
    counts["stand_in_nanoseconds"] += time.thread_time_ns() - start
    return (args[0], work) if returns_tensors else work


def install_triton() -> None:
    """Replace Triton with a mock, and enable ptcollect's Triton kernels on the mock GPU."""
    triton = mock.MagicMock(__version__="3.9.0", jit=TritonKernel, cdiv=lambda a, b: -(-a // b))
    triton.__spec__ = importlib.machinery.ModuleSpec("triton", None)
    sys.modules.update({"triton": triton, "triton.language": triton.language, "triton.runtime": triton.runtime})
    gpu.DEVICE_TYPES = (DEVICE,)
    torch.allclose = lambda *_, **__: True  # kernels that compute nothing must pass their check at first use


def join_job(world: int) -> None:
    """Make this process rank 0 of `world` ranks with NCCL and gloo, which cannot be undone."""
    importlib.import_module("torch.testing._internal.distributed.fake_pg")  # registers the backend "fake"
    _libraries.append(library := torch.library.Library("c10d", "IMPL"))
    for name, pattern in USER_COLLECTIVES.items():
        returns_tensors = len(getattr(torch.ops.c10d, name).default._schema.returns) > 1
        library.impl(name, partial(run_user_collective, pattern, returns_tensors), "PrivateUse1")
    os.environ.update(GLOO_SOCKET_IFNAME="lo", PTCOLLECT_SHARED_MEMORY="0", LOCAL_WORLD_SIZE=str(min(NODE_SIZE, world)))
    dist.Backend.backend_capability["fake"].append(DEVICE)
    dist.init_process_group(f"cpu:fake,{DEVICE}:fake", store=dist.HashStore(), rank=0, world_size=world)
    dist.ProcessGroupNCCL, dist.ProcessGroupGloo = Nccl, Gloo
    coalesce_batches(Nccl)
    dist.get_backend_config = lambda group=None: f"cpu:gloo,{DEVICE}:nccl"
    Rendezvous.gather = lambda self, topic, entry: [entry] * len(self.names)  # all ranks publish the same
    Rendezvous.wait_for_all = lambda self, topic: None
    Rendezvous.measure_round_trip = lambda self: 0.0  # on a busy machine the store would look distant
