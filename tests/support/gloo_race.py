"""Keeps ``DTensor.full_tensor()`` away from a data race in torch 2.13 that crashes a rank now and then.

After each collective, the two workers of a ProcessGroupGloo assign its name to one ``std::string`` without a lock
(``lastCompletedWorkName`` in ``runLoop``). Most names fit inside the string. "ALLGATHER_COALESCED", which the
functional all-gather uses, is on the heap, so two workers that finish together free it twice.
"""

from __future__ import annotations

import functools

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import _resolve_process_group


def gather_without_coalescing(shard: torch.Tensor, size: int, group: str | dist.ProcessGroup) -> torch.Tensor:
    group = _resolve_process_group(group) if isinstance(group, str) else group
    whole = shard.new_empty(size * len(shard), *shard.shape[1:])
    group.allgather([list(whole.view(size, *shard.shape))], [shard.contiguous()]).wait()
    return whole


@functools.cache  # the registration ends with the library
def replace_functional_all_gather() -> torch.library.Library:
    """Register a non-coalesced CPU kernel for the functional all-gather, which avoids gloo's data race."""
    library = torch.library.Library("_c10d_functional", "IMPL")
    library.impl("all_gather_into_tensor", gather_without_coalescing, "CPU")
    return library
