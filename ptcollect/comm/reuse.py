"""Updates residuals in place, for an adapter that owns its state.

A step that fails or is not finite must leave the state unchanged, so old residuals cannot be overwritten while buckets
are in flight. Instead, each new residual is written over its donated gradient, and the result stays encoded. When the
whole step has proved finite, `ResidualReuse.commit` moves the residuals into the state and decodes the results.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from weakref import WeakValueDictionary

from torch import Tensor


class ResidualReuse:
    """Tracks which residuals only the adapter refers to, and the writes that wait for the end of a step."""

    def __init__(self) -> None:
        self._owned: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        self.deferred: list[Callable[[], None]] = []

    def __reduce__(self) -> tuple[type[ResidualReuse], tuple[()]]:
        return ResidualReuse, ()  # a copy owns nothing

    def adopt(self, residuals: Iterable[Tensor]) -> None:
        """Record residuals that a step has just allocated."""
        self._owned.update((id(residual), residual) for residual in residuals if residual.is_cpu)

    def owns(self, residuals: Iterable[Tensor]) -> bool:
        """Return whether all of `residuals` may be overwritten."""
        return all(id(residual) in self._owned for residual in residuals)

    def disown(self) -> None:
        """Record that the user has been given the current state, which must never change."""
        self._owned = WeakValueDictionary()

    def commit(self) -> None:
        """Run the deferred writes in order."""
        for write in self.deferred:
            write()
