"""Steps that the training loop skips because a gradient is not finite.

Under DDP all ranks skip such a step. With local steps only one does, and it would reach the next round late. Nothing
announces the skip, so it is inferred when gradients are cleared that no step has used:

* Loops that discard gradients in every step, such as adversarial training, may do so as often as they usually do.
* Any further clearing is a step if the gradients are not finite.
* Ranks that communicate between backward and the step may have agreed to skip together, so there finite ones count too.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch import Tensor, nn

from ptcollect.adapters.optimizer_steps import list_parameters
from ptcollect.adapters.samples import choose_witnesses
from ptcollect.compiling import eager
from ptcollect.leaves.gradients import are_finite, on_gradient
from ptcollect.runtime.engine import count_calls
from ptcollect.step.vote import find_flags
from ptcollect.torch_internals import count_autograd_nodes, count_collectives

_WITNESSES = 4  # parameters whose gradients are watched


class SkippedSteps:
    """Watches the gradients of the optimizer whose steps are counted.

    Args:
        ranks: those that take local steps.
        list_replica_groups: returns the groups over which this rank's replica is sharded.
    """

    def __init__(self, ranks: frozenset[int], list_replica_groups: Callable[[], Sequence[Any]]) -> None:
        self._ranks, self._list_replica_groups = ranks, list_replica_groups
        self._params: list[Tensor] = []
        self._hooks: list[Any] = []
        self._unused: dict[int, Tensor] = {}
        """The witnesses' gradients that no step has used, by the id of the parameter."""
        self._communications = self._nodes = 0  # at the last gradient
        self._may_vote: bool | None = None
        """Whether the ranks communicated between the last step and its backward pass."""
        self._clearings = 0  # since the last step
        self._usual_clearings = deque([0], maxlen=3)
        self._found = 0

    def follow(self, optimizer: Any) -> None:
        """Watch the parameters of `optimizer`."""
        self.stop()
        self._params = list_parameters(optimizer)
        hook = partial(_report_gradient, weakref.ref(self))
        self._hooks = [on_gradient(param, hook) for param in choose_witnesses(self._params, _WITNESSES)]

    def stop(self) -> None:
        """Stop watching."""
        self.forget()
        while self._hooks:
            self._hooks.pop().remove()

    def forget(self) -> None:
        """Drop what is known of the present gradients."""
        self._unused, self._found, self._clearings = {}, 0, 0

    @property
    def has_graph(self) -> bool:
        """Whether a forward pass has run since the last gradient, so that the weights must not change now."""
        return count_autograd_nodes() != self._nodes

    def take_count(self) -> int:
        """Return how many skipped steps have been found since the last call."""
        count, self._found = self._found, 0
        return count

    def note_step(self) -> None:
        """Handle the start or the end of a step of the optimizer."""
        if self._unused:
            self._may_vote = self._count_communications() != self._communications
            self._usual_clearings.append(self._clearings)
            self._unused, self._clearings = {}, 0

    def note_zero_grad(self, owner: Any) -> None:
        """Handle the start of ``zero_grad`` of a module or an optimizer."""
        if self._unused:
            params = owner.parameters() if isinstance(owner, nn.Module) else list_parameters(owner)
            if any(id(param) in self._unused for param in params):
                self._note_clearing(self._has_nonfinite_gradient)

    def note_pause(self, *, may_communicate: bool) -> None:
        """Handle a point between steps, such as a checkpoint, at which gradients may not have been cleared yet."""
        if not self._unused or self._clearings < min(self._usual_clearings):
            return
        if (may_communicate or not self._list_replica_groups()) and (
            self._has_voted() or self._has_nonfinite_gradient()
        ):
            self._note_clearing(lambda: True)

    def _note_gradient(self, param: Tensor) -> None:
        earlier, gradient = self._unused.get(id(param)), param.grad
        if gradient is None:
            return
        if earlier is not None and earlier is not gradient and not (gradient.requires_grad or gradient.is_sparse):
            witnessed = list(self._unused.values())  # the loop has set .grad to None itself
            self._note_clearing(lambda: not are_finite(witnessed))
        if not self._unused or id(param) in self._unused:  # the first witness of a step, or a further pass
            self._communications, self._nodes = self._count_communications(), count_autograd_nodes()
        self._unused[id(param)] = gradient

    def _note_clearing(self, is_nonfinite: Callable[[], bool]) -> None:
        self._clearings += 1
        if self._clearings > min(self._usual_clearings):
            if not self._has_voted():
                self._found += is_nonfinite()
            elif self._may_vote:  # before the first step that is unknown, and no rank counts
                self._found += 1
        self._unused = {}

    def _has_voted(self) -> bool:
        return self._may_vote is not False and self._count_communications() != self._communications

    def _has_nonfinite_gradient(self) -> bool:
        is_found = not are_finite(param.grad for param in self._params)
        for group in self._list_replica_groups():
            is_found = bool(find_flags("zero_grad()", {"nonfinite": is_found}, group))
        return is_found

    def _count_communications(self) -> int:
        return count_collectives(self._ranks) + count_calls(self._ranks)


@eager
def _report_gradient(reference: weakref.ref[SkippedSteps], param: Tensor) -> None:
    if (steps := reference()) is not None:
        steps._note_gradient(param)
