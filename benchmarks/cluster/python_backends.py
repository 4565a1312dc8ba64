"""Let ``batch_isend_irecv`` run on stand-ins for NCCL that are written in Python, which no ProcessGroup can hold."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist

from ptcollect.foundation.torch_internals import groups


def coalesce_batches(kind: type[Any]) -> None:
    """Make a batch on a backend of class `kind` one launch, as torch does on a ProcessGroup. This cannot be undone."""
    start_each = dist.batch_isend_irecv

    def start_together(ops: list[dist.P2POp]) -> list[Any]:
        backend = ops[0].group
        if not isinstance(backend, kind):
            return start_each(ops)
        backend._start_coalescing()
        try:
            start_each(ops)
        finally:
            work = backend._end_coalescing()
        return [work]

    vars(dist)["batch_isend_irecv"] = start_together
    vars(groups)["wrap_backend"] = lambda backend, device: backend
