"""Copies of parameters in host memory, so that a pipeline's state and temporaries stay off the accelerator."""

from __future__ import annotations

from ptcollect.foundation.leaves.dtensors import local, whole
from ptcollect.foundation.leaves.tree import Leaves


def move_to_cpu(leaves: Leaves, *, copy: bool = False) -> Leaves:
    """Return `leaves` on the CPU. A DTensor keeps its mesh and placements, and only its local shard moves."""
    return {path: whole(local(leaf).detach().to("cpu", copy=copy), leaf) for path, leaf in leaves.items()}
