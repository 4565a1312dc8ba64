"""Make ``batch_isend_irecv`` work with mock NCCL backends, which are Python objects that a ProcessGroup cannot wrap."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist

from ptcollect.foundation.torch_internals import groups


def coalesce_batches(kind: type[Any]) -> None:
    """Permanently patch ``batch_isend_irecv`` to coalesce its operations on mock backends of class `kind`.

    Each batch then takes one launch, as it does on a real ProcessGroup.
    """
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
