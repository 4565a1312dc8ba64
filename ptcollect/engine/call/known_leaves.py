"""Remembers the leaves of trees in which some ranks have lacked some, so that a missing leaf costs only a flag.

The first time, the ranks exchange full descriptions. From then on, the digest of the consistency check stands for the
remembered leaves, whichever of them a rank has, and bitmaps tell which leaves need zeros.

That digest covers what is remembered. Ranks that remember different things therefore exchange descriptions again, and
start over together. A stale memory costs that exchange, and never changes a result.
"""

from __future__ import annotations

import hashlib
import operator
from collections.abc import Collection, Mapping, Sequence
from itertools import compress
from typing import NamedTuple

import torch
from torch import Tensor

from ptcollect.engine.call.mismatches import Description, choose_devices, find_holders
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.sparse import sparse_zeros
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.value import fingerprint
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import allreduce_record, any_rank, bitwise_or, pack_bits, unpack_bits

_PRESENCE = 8  # bytes, which is what a record of the consistency check has left
_MAX_TREES = 16

Kind = tuple[torch.Size, torch.dtype, bool, torch.device]
"""A leaf's shape and dtype, whether it is sparse, and its device."""
get_kind = operator.attrgetter("shape", "dtype", "is_sparse", "device")


class Blank(NamedTuple):
    """How this rank makes the zeros that replace a missing leaf."""

    kind: Kind
    strides: tuple[int, ...] | None
    """Those of a peer's leaf, unless it is contiguous. Fused optimizers pair elements by their place in memory."""

    def make_zeros(self, param: Tensor | None) -> Tensor:
        """Return the zeros. If they are the gradient of `param`, they are on its device."""
        shape, dtype, is_sparse, device = self.kind
        device = device if param is None else param.device
        if self.strides is not None:
            like = torch.empty_strided(shape, self.strides, device="meta")
            return torch.zeros_like(like, dtype=dtype, device=device)
        return (sparse_zeros if is_sparse else torch.zeros)(shape, dtype=dtype, device=device)


def read_strides(leaf: Tensor) -> tuple[int, ...] | None:
    """Return the strides of `leaf`, or None if it is contiguous or sparse."""
    return None if leaf.is_sparse or leaf.is_contiguous() else leaf.stride()


def read_blanks(own: Description, peers: Sequence[Description]) -> dict[str, Blank]:
    """Return a `Blank` for each leaf that one of the `peers` has. They include the rank `own`, and they all match."""
    holders = find_holders(peers)
    devices = choose_devices(own, holders)
    kinds = {path: (shape, name) for each in peers for path, shape, name in each.leaves if shape is not None}
    blanks = {}
    for path, (shape, name) in kinds.items():
        prefix, _, dtype = name.rpartition(" ")
        if prefix not in ("", "sparse"):  # a Python number, which zeros never replace
            continue
        kind = torch.Size(shape), getattr(torch, dtype), bool(prefix), torch.device(devices[path])
        strides = holders[path].strides.get(path)
        blanks[path] = Blank(kind, None if strides is None else tuple(strides))
    return blanks


class KnownTree:
    """The leaves among `paths` that a rank and its peers have described to each other."""

    def __init__(self, paths: tuple[str, ...], blanks: Mapping[str, Blank]) -> None:
        self.paths, self.blanks = paths, blanks
        self._kinds = {path: blank.kind for path, blank in blanks.items()}
        self._strides = {path: blank.strides for path, blank in blanks.items() if blank.strides is not None}
        self._has_sparse = any(is_sparse for _, _, is_sparse, _ in self._kinds.values())
        shared = [(path, blanks[path].kind[:3], blanks[path].strides) for path in paths if path in blanks]
        self.digest = fingerprint(repr(shared)).hex()
        """It leaves out the devices, which may differ between ranks."""

    def complete_kinds(self, leaves: Leaves, numbers: Collection[str]) -> tuple[Kind | None, ...] | None:
        """Return the kind of each leaf, also of the missing ones; None if one of `leaves` is new or has changed."""
        present = list(filter(leaves.__contains__, self.paths))
        kinds = dict(zip(present, map(get_kind, map(leaves.__getitem__, present)), strict=True))
        completed = self._kinds | {path: kinds[path] for path in numbers if path in kinds}
        return tuple(map(completed.get, self.paths)) if kinds.items() <= completed.items() else None

    def digest_presence(self, leaves: Leaves) -> bytes:
        """Return a hash of which leaves this rank has."""
        return hashlib.blake2b(bytes(map(leaves.__contains__, self.paths)), digest_size=_PRESENCE).digest()

    def pack_flags(self, leaves: Leaves) -> bytes:
        """Return two bits for each path: whether this rank has the leaf, and has it with the remembered strides."""
        is_present = list(map(leaves.__contains__, self.paths))
        present = list(map(leaves.__getitem__, compress(self.paths, is_present)))
        is_usual = is_present
        if self._strides or self._has_sparse or not all(map(Tensor.is_contiguous, present)):
            is_usual = [path in leaves and read_strides(leaves[path]) == self._strides.get(path) for path in self.paths]
        return pack_bits(is_present) + pack_bits(is_usual)


class KnownTrees(dict[tuple[str, tuple[str, ...]], KnownTree]):
    """A group's `KnownTree` for each pipeline's name and sent paths, the newest last."""

    def remember(self, name: str, tree: KnownTree) -> None:
        """Store `tree`, and forget the oldest if there are too many."""
        self.pop((name, tree.paths), None)
        self[name, tree.paths] = tree
        if len(self) > _MAX_TREES:
            del self[next(iter(self))]


async def find_present(
    known: KnownTree | None, leaves: Leaves, axes: Collection[AxisName], context: Context
) -> set[str] | None:
    """Return which of the `known` leaves any rank along `axes` has.

    All ranks of `context` get None if some leaf has the remembered strides on no rank that has it. `known` is None
    where the ranks along `axes` have the same leaves, which in a mesh need not hold for the others.
    """
    present, is_stale = set[str](), False
    if known is not None:
        line = context.along(filter(axes.__contains__, context.axes))
        flags = await allreduce_record(known.pack_flags(leaves), bitwise_or, line, "flags")
        is_present, is_usual = flags[: len(flags) // 2], flags[len(flags) // 2 :]
        present, is_stale = set(compress(known.paths, unpack_bits(is_present))), is_present != is_usual
    if len(context.axes) > 1:
        is_stale = await any_rank(is_stale, context)
    return None if is_stale else present
