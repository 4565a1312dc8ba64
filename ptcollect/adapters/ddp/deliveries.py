"""`Deliveries`: records which parameters DDP delivers in one backward pass, for a hook that has no module.

The module does not tell: DDP chose its parameters when it was built, and ranks may differ in all others. But DDP's
buckets are the same on all ranks, and stay the same for as long as their buffers live.
"""

from __future__ import annotations

from weakref import ref

from torch import Tensor
from torch.distributed import GradBucket  # type: ignore[attr-defined]  # public, but not in its __all__


class Deliveries:
    """The parameters of the buckets of the last complete pass, if all passes have delivered their buckets in order."""

    def __init__(self) -> None:
        self.buckets: list[list[Tensor]] = []
        self._is_complete = True
        self._is_regular = True
        self._earlier_calls = 0
        self._first_buffer: ref[Tensor] | None = None

    def add_bucket(self, bucket: GradBucket, calls: int) -> None:
        """Record `bucket`, which follows so many `calls` on its group. A pass's first bucket replaces the record."""
        if self._is_complete:
            self.buckets, self._first_buffer = [], ref(bucket.buffer())
            self._earlier_calls = calls
        # A call that the program makes between two buckets would wait for ever behind a call for the whole pass.
        if calls != self._earlier_calls + len(self.buckets):
            self._is_regular = False
        # Buckets come out of order if DDP skips some, or if two DDP modules share parameters.
        if bucket.index() != len(self.buckets) or bucket.buffer().is_sparse:
            self._is_regular = False
        self.buckets.append(bucket.parameters() if self._is_regular else [])
        self._is_complete = bucket.is_last()

    def begins_with(self, bucket: GradBucket) -> bool:
        """Return whether the pass that begins with `bucket` will repeat the recorded one."""
        if not (self._is_regular and self._is_complete) or self._first_buffer is None:
            return False
        return self._first_buffer() is bucket.buffer()
