"""What one rank can say about its process, its host and its interfaces."""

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
from ptcollect.interpreters.runtime.interfaces import find_address
from ptcollect.interpreters.runtime.launchers import NO_LAUNCHER, find_launcher
from ptcollect.interpreters.runtime.nodes import identify_machine, read_placement
from ptcollect.kernels.dispatch import describe_kernels
from ptcollect.measure.devices import CPU


@dataclass(frozen=True)
class Facts:
    """Of one rank; travels to rank 0 as JSON."""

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
    """Of torch.distributed, as far as this build has them."""
    chosen: str
    """GLOO_SOCKET_IFNAME; empty if not set."""
    interfaces: dict[str, str]
    """Names and IP addresses; the address is empty where there is none."""
    resolved: str
    """The address that the host's own name stands for; empty if for none."""
    cores: list[int]
    """The numbers of those on which it may run."""
    threads: int
    """That torch uses in one operation."""
    restarts: int = 0
    """How often torchrun will start all ranks again with the store, and so the addresses, of those that failed."""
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

    @property
    def bound(self) -> str:
        """The address at which gloo will listen: of the chosen interface, else of the host's name, else loopback."""
        if self.chosen:
            return self.interfaces.get(self.chosen.split(",")[0], "")
        return self.resolved or "127.0.0.1"


def gather_facts(
    launch: Launch, environment: Mapping[str, str], device: torch.device = CPU, backend: str = "gloo"
) -> Facts:
    """What this process can say about itself."""
    host, machine, launcher = socket.gethostname(), identify_machine(), find_launcher(environment)
    return Facts(
        rank=launch.rank,
        world_size=launch.world_size,
        host=host,
        machine=machine,
        network=f"{machine} {_told(lambda: str(Path('/proc/self/ns/net').readlink()))}",
        python=platform.python_version(),
        torch=torch.__version__,
        ptcollect=ptcollect.__version__,
        backends=[name for name in ("gloo", "nccl", "mpi", "ucc") if getattr(dist, f"is_{name}_available")()],
        chosen=environment.get("GLOO_SOCKET_IFNAME", ""),
        interfaces={name: find_address(name) for _, name in socket.if_nameindex()},
        resolved=_told(lambda: str(socket.getaddrinfo(host, None, socket.AF_INET)[0][4][0])),
        cores=sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else [*range(os.cpu_count() or 1)],
        threads=torch.get_num_threads(),
        restarts=int(environment.get("TORCHELASTIC_MAX_RESTARTS", "0")) if launch.agents_store else 0,
        device=str(device),
        backend=backend,
        kernels=describe_kernels(device),
        placement=read_placement(environment),
        launcher=launcher.name,
        numbering=launcher.numbering,
    )


def _told(ask: Callable[[], str]) -> str:
    """What the system answers, or "" if it does not."""
    try:
        return ask()
    except OSError:
        return ""
