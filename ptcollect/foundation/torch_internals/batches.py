"""``batch_isend_irecv`` on process groups that torch has not registered."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

# These releases look up the peer's global rank in ``isend`` and ``irecv``. The bypass also suits prereleases of 2.8.
_REQUIRES_REGISTERED_GROUPS = torch.__version__ < "2.8"


class PrivateP2POp(dist.P2POp):
    """A ``P2POp`` on a group that torch has not registered, and whose global ranks it therefore cannot look up."""

    is_send: bool

    @classmethod
    def create(cls, op: Any, tensor: torch.Tensor, peer: int, group: Any, tag: int = 0) -> PrivateP2POp:
        """Return the operation, without the constructor's check of `tensor`, which isend and irecv repeat."""
        self = object.__new__(cls)
        self.op, self.tensor, self.group, self.tag = op, tensor, group, tag
        self.peer = self.group_peer = peer
        self.is_send = op is dist.distributed_c10d.isend
        if _REQUIRES_REGISTERED_GROUPS:
            self.op = partial(_post_message, "send" if self.is_send else "recv")
        return self


def _post_message(method: str, tensor: torch.Tensor, group: Any, tag: int, group_src: int) -> Any:
    # batch_isend_irecv passes the peer as `group_src` to any function other than isend.
    return getattr(group, method)([tensor], group_src, tag)


def close_failed_batch(group: Any, device: torch.device) -> None:
    """Close the batch that ``batch_isend_irecv`` leaves open when it raises. It would swallow later collectives."""
    if dist.distributed_c10d._world.pg_coalesce_state.pop(group, None) is not None:
        with suppress(RuntimeError):  # the first error is the one to report
            group._end_coalescing(device)
