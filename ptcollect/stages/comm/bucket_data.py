"""`BucketData`: the leaves of a bucket, and what is known about them when a reducer starts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from ptcollect.codecs.padding import Padding
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.fillers import remove_fillers
from ptcollect.stages.comm.residual import Residual
from ptcollect.stages.comm.span_residual import SpanResidual


@dataclass(eq=False)
class BucketData:
    """The fields of a `Bucket`, from which `choose_output` decides how it is read and written."""

    leaves: Leaves
    tensors: list[Tensor]
    """The leaves, and the padding tensors (fillers) between them."""
    sizes: list[int]
    """The number of real elements in each of `tensors`."""
    numel: int
    """The sum of `sizes`."""
    comm: Comm
    """The communicator without a residual. `reduce_chunk` and `pack_leaves` derive the reducer's from it."""
    donated: bool
    """Whether the leaves may be overwritten."""
    context: Context
    """The call's context: it stores residuals, checks the result for NaN and Inf, and collects deferred writes."""
    allocate_packet: Callable[[int], Tensor] | None
    """See `Links.allocators`."""
    padding: Padding | None = None
    """The padding that keeps the leaves in separate quantization blocks."""
    may_overflow: bool = False
    """Whether the result may be a sum. A mean exceeds its dtype's range only by a codec's error, and is clamped."""
    waits: bool = False
    """Whether residuals wait where the input is 0; see `lets_residuals_wait`."""
    _old_residuals: list[Tensor] = field(default_factory=list)  # until they are added to the leaves
    _new_residuals: list[Tensor] = field(default_factory=list)
    _residual: Residual | SpanResidual | None = None  # through which the reducer writes the new residuals
    _rounds_result: bool = False  # whether the bucket rounds a float32 result to its 16-bit leaves
    _records_rounding: bool = False  # whether it adds the error of that rounding to this rank's residual
    _owner_rounds: bool = False  # see `Comm._owner_rounds`

    def _name_items(self, items: Sequence[Any]) -> dict[str, Any]:
        """Return a dict from leaf path to item, dropping the `items` that belong to padding tensors."""
        return dict(zip(self.leaves, remove_fillers(items, self.padding) if self.padding else items, strict=True))
