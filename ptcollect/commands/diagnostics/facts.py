"""Collects information about one rank's process, host and network interfaces for the ``doctor`` command."""

from __future__ import annotations

import os
import platform
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import ptcollect
from ptcollect.commands.diagnostics.launch import Launch
from ptcollect.engine.distributed.addresses import find_address
from ptcollect.engine.distributed.launchers import NO_LAUNCHER, find_launcher
from ptcollect.engine.distributed.nodes import identify_machine, read_placement
from ptcollect.kernels.dispatch import describe_kernels
from ptcollect.measure.devices import CPU, find_gpu_type


@dataclass(frozen=True)
class Facts:
    """One rank's software versions, host, network interfaces and device; sent to rank 0 as JSON."""

    rank: int
    world_size: int
    host: str
    """The host's name."""
    machine: str
    """Equal on two ranks only if they share cores."""
    network: str
    """Equal on two ranks only if they share a loopback interface."""
    python: str
    torch: str
    ptcollect: str
    backends: list[str]
    """The backends of torch.distributed that this build has."""
    chosen: str
    """GLOO_SOCKET_IFNAME; empty if not set."""
    interfaces: dict[str, str]
    """Names and IP addresses; the address is empty where there is none."""
    resolved: str
    """The address that the host's own name resolves to; empty if it does not resolve."""
    cores: list[int]
    """The ids of the CPU cores on which this rank may run."""
    threads: int
    """The number of torch's intra-op threads."""
    restarts: int = 0
    """How often torchrun may restart all ranks with the same store, which still has the failed ranks' addresses."""
    device: str = "cpu"
    backend: str = "gloo"
    """The backend that the job will use."""
    kernels: str = ""
    """The implementation of codecs on that device."""
    placement: Sequence[Any] = (0,)
    """The fields of its `Placement`."""
    launcher: str = NO_LAUNCHER.name
    numbering: str = NO_LAUNCHER.numbering
    """See `Launcher`."""
    has_unused_gpu: bool = False
    """Whether the CPU was chosen by default although this rank sees a GPU."""
    orders_launches: bool = False
    """Whether NCCL_LAUNCH_ORDER_IMPLICIT is on."""

    @property
    def bound(self) -> str:
        """The address at which gloo will listen: of the chosen interface, else of the host's name, else loopback."""
        if self.chosen:
            return self.interfaces.get(self.chosen.split(",")[0], "")
        return self.resolved or "127.0.0.1"


def gather_facts(
    launch: Launch,
    environment: Mapping[str, str],
    device: torch.device = CPU,
    backend: str = "gloo",
    *,
    is_default_device: bool = False,
) -> Facts:
    """Collect the `Facts` about this process and its host."""
    host, machine, launcher = socket.gethostname(), identify_machine(), find_launcher(environment)
    return Facts(
        rank=launch.rank,
        world_size=launch.world_size,
        host=host,
        machine=machine,
        network=f"{machine} {_query_or_empty(lambda: str(Path('/proc/self/ns/net').readlink()))}",
        python=platform.python_version(),
        torch=torch.__version__,
        ptcollect=ptcollect.__version__,
        backends=[name for name in ("gloo", "nccl", "mpi", "ucc") if getattr(dist, f"is_{name}_available")()],
        chosen=environment.get("GLOO_SOCKET_IFNAME", ""),
        interfaces={name: find_address(name) for _, name in socket.if_nameindex()},
        resolved=_query_or_empty(lambda: str(socket.getaddrinfo(host, None, socket.AF_INET)[0][4][0])),
        cores=sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else [*range(os.cpu_count() or 1)],
        threads=torch.get_num_threads(),
        restarts=int(environment.get("TORCHELASTIC_MAX_RESTARTS", "0")) if launch.agents_store else 0,
        device=str(device),
        backend=backend,
        kernels=describe_kernels(device),
        placement=read_placement(environment),
        launcher=launcher.name,
        numbering=launcher.numbering,
        has_unused_gpu=is_default_device and device == CPU and bool(find_gpu_type()),
        orders_launches=environment.get("NCCL_LAUNCH_ORDER_IMPLICIT", "0") not in ("", "0"),
    )


def _query_or_empty(query: Callable[[], str]) -> str:
    """Return the result of `query`, or an empty string if it raises an OSError."""
    try:
        return query()
    except OSError:
        return ""
