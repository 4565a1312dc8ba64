"""Reads the launcher's environment variables, and connects to the rendezvous store."""

from __future__ import annotations

import socket
import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from torch.distributed import PrefixStore  # type: ignore[attr-defined]

from ptcollect.commands.diagnostics.finding import Finding
from ptcollect.engine.distributed.launchers import NO_LAUNCHER, find_launcher
from ptcollect.engine.distributed.routes import resolve_name
from ptcollect.foundation.torch_internals.groups import create_local_store, open_tcp_store

VARIABLES = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
_HOW_TO_LAUNCH = (
    "launch all ranks: torchrun --nproc-per-node 4 -m ptcollect doctor; on several hosts add --nnodes 2 "
    "--rdzv-backend c10d --rdzv-endpoint HOST:29500, the same on each"
)


class LaunchError(Exception):
    """Raised if this process cannot join the other ranks; its `finding` describes the problem."""

    def __init__(self, check: str, what: str, fix: str) -> None:
        super().__init__(f"{check}: {what}; {fix}")
        self.finding = Finding(check, "failed", what, fix, fatal=True)


@dataclass(frozen=True)
class Launch:
    """The launch configuration, from RANK, WORLD_SIZE, MASTER_ADDR, MASTER_PORT and torchrun's own variables."""

    rank: int
    world_size: int
    address: str = ""
    port: int = 0
    hosts_store: bool = False
    """Whether this process must host the store."""
    agents_store: bool = False
    """Whether torchrun's agent hosts it."""
    attempt: str = "0"
    """The restart count of torchrun, which restarts all ranks after a failure with the same store."""

    @property
    def alone(self) -> bool:
        """Whether no launcher started this process."""
        return not self.address


def explain_launch(environment: Mapping[str, str], default: str = _HOW_TO_LAUNCH) -> str:
    """Return how to set `VARIABLES` under the launcher in use, or `default` if there is none."""
    launcher = find_launcher(environment)
    if launcher is NO_LAUNCHER:
        return default
    return f"{launcher.numbering}; MASTER_ADDR and MASTER_PORT must name rank 0's host and a free port on it"


def read_launch(environment: Mapping[str, str]) -> Launch:
    """Read the launch configuration from `environment`; the world size is 1 if none of `VARIABLES` is set.

    Raises:
        LaunchError: only some of the variables are set, or a value is invalid.
    """
    missing = [name for name in VARIABLES if not environment.get(name)]
    if len(missing) == len(VARIABLES):
        return Launch(0, 1)
    if missing:
        present = ", ".join(name for name in VARIABLES if name not in missing)
        fix = f"init_process_group() needs all four variables: {explain_launch(environment)}"
        raise LaunchError("environment", f"{', '.join(missing)} not set; found only {present}", fix)
    rank, world_size, port = (_read_integer(name, environment) for name in ("RANK", "WORLD_SIZE", "MASTER_PORT"))
    if not 0 <= rank < world_size:
        what = f"RANK={rank} with WORLD_SIZE={world_size}: expected a RANK from 0 to {world_size - 1}"
        fix = f"WORLD_SIZE counts processes, not hosts; {find_launcher(environment).numbering}"
        raise LaunchError("environment", what, fix)
    agent = environment.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    return Launch(
        rank,
        world_size,
        environment["MASTER_ADDR"],
        port,
        hosts_store=rank == 0 and not agent,
        agents_store=agent,
        attempt=environment.get("TORCHELASTIC_RESTART_COUNT", "0"),
    )


def _read_integer(name: str, environment: Mapping[str, str]) -> int:
    try:
        return int(environment[name])
    except ValueError:
        what = f"{name}={environment[name]!r} is not an integer"
        raise LaunchError("environment", what, explain_launch(environment)) from None


def connect(launch: Launch, timeout: float) -> Any:
    """Connect to the launch's rendezvous store and return it, without waiting for the other ranks.

    Raises:
        LaunchError: it cannot be reached within `timeout` seconds.
    """
    if launch.alone:
        return create_local_store()
    start = time.monotonic()
    try:
        # Resolve the name first, since a TCPStore would retry an unresolvable one until its timeout.
        resolve_name(launch.address, launch.port, socket.SOCK_STREAM)
        patience = timedelta(seconds=timeout)
        store = open_tcp_store(launch.address, launch.port, is_master=launch.hosts_store, timeout=patience)
    except (OSError, RuntimeError) as error:
        raise _make_connection_error(launch, error, time.monotonic() - start) from None
    return PrefixStore(f"ptcollect/commands/diagnostics/{launch.attempt}", store)


def _make_connection_error(launch: Launch, error: Exception, seconds: float) -> LaunchError:
    place = f"MASTER_ADDR={launch.address} MASTER_PORT={launch.port}"
    what = f"rank {launch.rank} cannot reach the rendezvous store at {place} (waited {seconds:.0f} s)"
    if isinstance(error, socket.gaierror):
        what = f"rank {launch.rank}: MASTER_ADDR={launch.address} cannot be resolved on this host"
        fix = (
            "set MASTER_ADDR to an address of rank 0's host that the other hosts can reach, or add the name to "
            "/etc/hosts"
        )
    elif launch.hosts_store and ("in use" in str(error) or "EADDRINUSE" in str(error)):
        what = f"rank 0 cannot listen on MASTER_PORT={launch.port}: it is in use"
        fix = (
            "another job is still running on this host, or two processes have RANK=0; stop the other process, or use "
            "another MASTER_PORT"
        )
    elif launch.hosts_store:
        fix = "rank 0 hosts the store: MASTER_ADDR must be an address of rank 0's own host"
    else:
        fix = (
            "check that rank 0, which hosts the store, is running, that MASTER_ADDR and MASTER_PORT match rank 0's, "
            "and that no firewall blocks that port"
        )
    return LaunchError("rendezvous", what, fix)
