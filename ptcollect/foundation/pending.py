"""`Pending`: the handle that an asynchronous pipeline call returns."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext
from typing import Any, Generic

import torch
from typing_extensions import TypeVar

from ptcollect.foundation.compiling import eager
from ptcollect.foundation.state.layout import State

Tree_co = TypeVar("Tree_co", covariant=True, default=Any)  # the default keeps a bare `Pending` valid under --strict


class Pending(Generic[Tree_co]):
    """An `update` in progress on the communication thread: ``tree, state = pending.wait()``.

    >>> import torch, ptcollect as pc
    >>> pending = pc.scale(2.0).start({"w": torch.ones(2)})
    >>> tree, state = pending.wait()
    >>> tree, pending.done()
    ({'w': tensor([2., 2.])}, True)
    """

    def __init__(
        self,
        future: Future[Any],
        check: Callable[[], None],
        make_timer: Callable[[], Any] = nullcontext,
    ) -> None:
        self._future = future
        self._check = check  # raises where a wait would never end
        self._make_timer = make_timer
        self._attach_derivative: Callable[[Any], Any] | None = None  # given the outcome, it returns the tree
        self._tree: Any = None  # with that derivative

    @eager
    def wait(self) -> tuple[Tree_co, State]:
        """Block until the call completes, then return the result of `Pipeline.update` or raise its exception."""
        if not self._future.done():
            self._check()
        with self._make_timer():
            outcome = self._future.result()
        if self._attach_derivative is not None and outcome.record is not None:
            with torch.enable_grad():  # as it was at the start
                self._tree = self._attach_derivative(outcome)
        self._attach_derivative = None  # it holds the inputs
        return (outcome.tree if self._tree is None else self._tree), outcome.state

    def done(self) -> bool:
        """Return whether `wait` would return at once. This differs between ranks, so never base communication on it."""
        return self._future.done()
