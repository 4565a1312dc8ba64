"""Finding out which parameters have a gradient on any rank."""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import compress
from operator import attrgetter
from typing import NamedTuple

import torch
from torch import Tensor

from ptcollect.foundation.leaves.gradients import gradient_template
from ptcollect.foundation.leaves.sparse import sparse_zeros
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import allreduce_record, bitwise_or, pack_bits, unpack_bits
from ptcollect.stages.stage_internals import Sent, group_paths_by_axes

CHANGED, INTERRUPTED = DOUBTS = "changed", "interrupted"
"""Reasons to discard a speculative result: a leaf changed after its delivery, or another call interrupted the pass."""
UNEXPECTED = "unexpected"
"""A doubt that only the call itself sees: one of `Prediction.absent` has been delivered."""


class Prediction(NamedTuple):
    """What one rank expects of a backward pass that has just begun."""

    used: frozenset[str]
    absent: frozenset[str] = frozenset()
    """Leaves that backward is expected not to deliver at all, so that their buckets need not wait for its end."""


class Usage(NamedTuple):
    """Records which parameters have a gradient on at least one rank in this step, and which gradients are sparse."""

    paths: frozenset[str]
    sparse: frozenset[str] = frozenset()
    """The subset of `paths` that is sparse on every rank that has a gradient."""
    doubts: frozenset[str] = frozenset()
    """The entries of `DOUBTS` that any rank has reported; see `Arrivals.doubts`."""

    def conform(self, path: str, leaf: Tensor | None, template: Tensor) -> Tensor:
        """Return the gradient `leaf` in the layout, dense or sparse, that the ranks agreed on.

        A missing gradient is replaced by zeros shaped like `template`.
        """
        if path not in self.sparse:
            if leaf is None:
                return torch.zeros_like(template)
            return leaf.to_dense() if leaf.is_sparse else leaf
        if leaf is not None and leaf.is_sparse:
            return leaf
        return sparse_zeros(template.shape, dtype=template.dtype, device=template.device)


async def exchange_usage(
    paths: Iterable[str], leaves: Leaves, sent: Sent, context: Context, doubts: Collection[str] | None = None
) -> Usage:
    """Determine across ranks which of the parameters `paths` have a gradient on any rank, and which are sparse.

    `leaves` holds this rank's gradients. The exchange takes two bits per path, among the ranks that share that
    parameter. It also combines the ranks' `doubts`, which are flags that invalidate a speculatively started
    synchronization.
    """
    own_sparse = set(compress(leaves, map(attrgetter("is_sparse"), leaves.values())))
    own_dense, extra = leaves.keys() - own_sparse, () if doubts is None else (*DOUBTS, UNEXPECTED)
    dense, sparse, all_doubts = set[str](), set[str](), set[str]()
    for axes, shared in group_paths_by_axes(sent, paths, context.axes).items():
        own = [*map(own_dense.__contains__, shared), *map(own_sparse.__contains__, shared)]
        own += [doubt in (doubts or ()) for doubt in extra]
        flags = unpack_bits(await allreduce_record(pack_bits(own), bitwise_or, context.along(axes), "flags"))
        dense.update(compress(shared, flags))
        sparse.update(compress(shared, flags[len(shared) :]))
        all_doubts.update(compress(extra, flags[2 * len(shared) :]))
    return Usage(frozenset(dense | sparse), frozenset(sparse - dense), frozenset(all_doubts))


async def fill_missing(
    paths: tuple[str, ...], leaves: Leaves, params: Mapping[str, Tensor], sent: Sent, context: Context
) -> Leaves:
    """Add zeros to `leaves` for the `params` that have a gradient on other ranks only."""
    usage = await exchange_usage(paths, leaves, sent, context)
    return {
        path: usage.conform(path, leaves.get(path), leaves[path] if path in leaves else gradient_template(params[path]))
        for path in paths
        if path in usage.paths
    }


# Chooses how a call during backward guesses the used leaves. A wrong guess sends the whole tree a second time.
#
# It depends only on what all ranks know, and decides when gradients are sent, never what the result is.


_TRUST = 32  # right guesses in a row that make up for a wrong one; so at most about 3 % of the calls are repeated
_PATIENCE = 256  # calls without a change, after which predictions are no longer worth their exchange


class Guess(enum.Enum):
    """The leaves with which a call starts."""

    PREVIOUS = enum.auto()
    """Those that the previous call has used."""
    PREDICTED = enum.auto()
    """Those that the ranks have predicted from autograd's graph."""
    NONE = enum.auto()
    """It waits for the end of backward."""


@dataclass
class UsageHistory:
    """How many calls ago the used leaves last changed, and a prediction last failed."""

    is_first: bool = True
    since_change: float = math.inf
    since_miss: float = math.inf

    @property
    def is_changing(self) -> bool:
        """Whether the ranks should predict the used leaves."""
        return self.since_change < _PATIENCE

    def choose_guess(self) -> Guess:
        """Return the guess for a call that has predictions."""
        if self.since_miss >= _TRUST:
            return Guess.PREDICTED
        return Guess.PREVIOUS if self.since_change >= _TRUST else Guess.NONE

    def record(self, *, has_changed: bool, has_missed: bool) -> None:
        """Count a call. The first expects all leaves, so a parameter that is never used is no change."""
        self.since_change = 0 if has_changed and not self.is_first else self.since_change + 1
        self.since_miss = 0 if has_missed else self.since_miss + 1
        self.is_first = False
