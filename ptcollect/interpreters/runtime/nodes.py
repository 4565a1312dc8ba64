"""Finds out which ranks share a node, under torchrun, ``srun``, ``mpirun`` or no launcher at all."""

from __future__ import annotations

import itertools
import os
import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ptcollect.foundation.value import fingerprint
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.control import gather_records
from ptcollect.stages.comm.nodes import Nodes

_RECORD = struct.Struct("<16sq")


def read_launcher_node() -> tuple[str, int]:
    """Return the launcher's name for this rank's node, or else the number of consecutive ranks that it puts on each."""
    if "GROUP_RANK" not in os.environ and os.environ.get("LOCAL_WORLD_SIZE", "").isdecimal():
        return "", int(os.environ["LOCAL_WORLD_SIZE"])
    variables = ("GROUP_RANK", "NODE_RANK", "SLURM_NODEID")
    return next((os.environ[name] for name in variables if name in os.environ), socket.gethostname()), 0


async def agree_on_nodes(comm: Comm, global_ranks: Sequence[int]) -> Nodes:
    """Return the nodes of the ranks of `comm`, the same on all of them.

    Ranks share a node only if both the launcher and the machine say so. Variables are inherited by nested launchers,
    and machines share host names; a wrong guess would leave a slow link uncompressed.
    """
    name, ranks_per_node = read_launcher_node()
    record = _RECORD.pack(fingerprint(f"{name} {socket.gethostname()} {_read_boot_id()}"), ranks_per_node)
    records = map(_RECORD.unpack, await gather_records(record, comm))
    pairs = zip(records, global_ranks, strict=True)
    labels = [(digest, rank // count if count else 0) for (digest, count), rank in pairs]
    return Nodes(labels, has_siblings=all(b - a > 1 for a, b in itertools.pairwise(sorted(global_ranks))))


def _read_boot_id() -> str:
    with suppress(OSError):  # Linux only
        return Path("/proc/sys/kernel/random/boot_id").read_text()
    return ""
