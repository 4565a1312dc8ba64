"""`Wire`: how leaves travel, as far as stages around a reducer have a say in it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeAlias

import torch
from torch import Tensor

from ptcollect.codecs.codec import Codec
from ptcollect.foundation.leaves.dtypes import flat_numel
from ptcollect.foundation.leaves.tree import Leaves, Parts

Streamed: TypeAlias = frozenset[tuple[str | None, str]]
"""Pairs of an axis and a device type; see `Context.streamed`."""


class BucketSpec(NamedTuple):
    """Leaves that travel together, in one flat message."""

    label: str
    """The first and last path, for messages."""
    paths: tuple[str, ...]
    sizes: list[int]
    """Real numbers in each leaf."""
    chunk: int | None = None
    """The longest chunk that spans no two leaves; ``None``: chunks may span leaves."""


@dataclass(frozen=True)
class Wire:
    """How leaves travel: each by itself and in its own dtype, unless something else is said here."""

    codec: Codec | None = None
    """What an enclosing `compress` chose."""
    bucketize: Callable[[Leaves, int | None, Streamed], Sequence[BucketSpec]] | None = None
    """What an enclosing `bucketize` puts together."""
    dtypes: Mapping[str, torch.dtype] = field(default_factory=dict)
    """Path -> the dtype that a leaf travels in without `compress`, where a stage outside made it wider."""
    loss_scale: float = 1.0
    """The factor on true gradients where they are sent as float16 or float8; see `Codec.scaled`."""
    leaf_scale: float = 1.0
    """The factor that the leaves have: `loss_scale`, or 1 if they have been unscaled. Residuals never have it."""
    draw: str = ""
    """Tells apart several packets of one leaf in a call, for codecs that draw random numbers."""
    sharding: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Path -> the mesh dims along which a leaf is sharded. Only leaves with the same dims share a bucket: beside
    different shards, a codec would round the copies of a replicated leaf differently, and they would drift apart."""
    on_weights: bool = False
    """Whether the call is on weights, which must not be summed in a 16-bit dtype."""
    unit: int | None = None
    """Set where each leaf is several padded ones: they begin at multiples of it; see `codecs/padding.py`."""

    def dtype(self, path: str, leaf: Tensor) -> torch.dtype:
        """The dtype in which the numbers of a floating or complex leaf travel without `compress`."""
        return self.dtypes.get(path, leaf.dtype.to_real())

    def like(self, leaves: Leaves) -> Wire:
        """The same for a stage that puts wider leaves in the place of these: they travel as these would."""
        return replace(self, dtypes={**self.dtypes, **{path: self.dtype(path, leaf) for path, leaf in leaves.items()}})

    def buckets(self, tree: Leaves, alone: int | None, streamed: Streamed) -> Sequence[BucketSpec]:
        """The leaves that are not empty, each by itself or in buckets.

        An uncompressed leaf of `alone` bytes or more gets its own bucket, so that it is sent without a copy.
        """
        if self.bucketize is None:
            return [BucketSpec(path, (path,), [flat_numel(leaf)]) for path, leaf in tree.items() if leaf.numel()]
        alone = alone if self.codec is None and not self.dtypes else None
        if not self.dtypes and not self.sharding:
            return self.bucketize(tree, alone, streamed)
        alike: dict[tuple[torch.dtype | None, tuple[str, ...]], Leaves] = {}
        for path, leaf in tree.items():
            dtype = self.dtype(path, leaf) if self.dtypes else None  # a bucket has one wire dtype
            alike.setdefault((dtype, self.sharding.get(path, ())), {})[path] = leaf
        return [bucket for leaves in alike.values() for bucket in self.bucketize(leaves, alone, streamed)]

    def group_paths(self, tree: Leaves, alone: int | None, streamed: Streamed) -> Parts | None:
        """Return the paths of each bucket and each empty leaf, or None without `bucketize`."""
        if self.bucketize is None:
            return None
        empty = [(path,) for path, leaf in tree.items() if not leaf.numel()]
        return [bucket.paths for bucket in self.buckets(tree, alone, streamed)] + empty
