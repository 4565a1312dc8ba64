"""`Baseline`: the reduction that a launched job would use without the command."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.futures import Future


class Baseline(NamedTuple):
    """One of torch's hooks that only average."""

    name: str
    hook: Callable[[Any, Any], Future[Tensor]]
    dtype: torch.dtype | None
    """The dtype that it sends; None: that of the gradients."""

    def count_bytes(self, buffer: Tensor, ranks: int) -> float:
        """Return the bytes that a rank sends for `buffer`, counted as `Traffic` counts a native all-reduce."""
        if buffer.is_sparse:  # its rows are gathered
            return float((ranks - 1) * buffer.coalesce().values().nbytes)
        itemsize = (self.dtype or buffer.dtype).itemsize
        return 2 * (ranks - 1) / ranks * buffer.numel() * itemsize


ALL_REDUCE = Baseline("DDP's all-reduce", default_hooks.allreduce_hook, None)
_FP16 = Baseline("torch's fp16 hook", default_hooks.fp16_compress_hook, torch.float16)
_BF16 = Baseline("torch's bf16 hook", default_hooks.bf16_compress_hook, torch.bfloat16)
BUILTIN_HOOKS = {"ALLREDUCE": ALL_REDUCE, "FP16_COMPRESS": _FP16}
"""By the name of their ``BuiltinCommHookType``."""
_WRAPPERS = {"fp16_compress_wrapper_hook": _FP16, "bf16_compress_wrapper_hook": _BF16}


def find_baseline(hook: Any) -> Baseline | None:
    """Return the baseline that `hook` is, or None if replacing that hook might change more than the rounding."""
    for baseline in (ALL_REDUCE, _FP16, _BF16):
        if hook is baseline.hook:
            return baseline
    is_from_torch = inspect.isfunction(hook) and hook.__module__ == default_hooks.__name__
    if not is_from_torch or hook.__name__ not in _WRAPPERS:
        return None
    wrapped = inspect.getclosurevars(hook).nonlocals.get("hook")
    if wrapped is not default_hooks.allreduce_hook:
        return None
    return _WRAPPERS[hook.__name__]._replace(hook=hook)
