"""Copies of parameters in host memory, so that a pipeline's state and temporaries stay off the accelerator."""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtensors import local, wrap_like_dtensor
from ptcollect.foundation.leaves.pinned import copy_to_host
from ptcollect.foundation.leaves.tree import Leaves


def move_to_cpu(leaves: Leaves, *, copy: bool = False) -> Leaves:
    """Return `leaves` on the CPU. A DTensor keeps its mesh and placements, and only its local shard moves."""
    shards = {path: local(leaf).detach() for path, leaf in leaves.items()}
    on_devices = [path for path, shard in shards.items() if copy or not shard.is_cpu]
    shards.update(zip(on_devices, copy_to_host([shards[path] for path in on_devices]), strict=True))
    return {path: wrap_like_dtensor(shards[path], leaf) for path, leaf in leaves.items()}


def make_placeholders(leaves: Leaves, read_paths: Collection[str]) -> Leaves:
    """Return zero-stride CPU placeholders for the device leaves that are not in `read_paths`, to avoid copying them."""
    unread = {path: leaf for path, leaf in leaves.items() if path not in read_paths and not local(leaf).is_cpu}
    return {path: wrap_like_dtensor(_repeat_zero(local(leaf)), leaf) for path, leaf in unread.items()}


def shares_storage(value: Tensor, leaf: Tensor) -> bool:
    """Return whether `value` and `leaf` share storage; an identity test would miss a rewrapped DTensor."""
    return local(value).untyped_storage().data_ptr() == local(leaf).untyped_storage().data_ptr()


def _repeat_zero(like: Tensor) -> Tensor:
    return torch.zeros((), dtype=like.dtype, device="cpu").expand(like.shape)
