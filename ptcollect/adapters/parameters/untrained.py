"""`UntrainedParameters`: finds those that require gradients but that nothing trains, as in a moving average."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any

from torch import Tensor

from ptcollect.adapters.optimizer_steps import list_parameters
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.gradients import on_gradient
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals.hooks import register_tensor_hook


class UntrainedParameters:
    """Watches the parameters outside of the optimizers. One that gets a gradient may be updated by hand."""

    def __init__(self) -> None:
        self._hooks: dict[int, tuple[Tensor, list[Any]]] = {}  # by id
        self._with_gradient: set[int] = set()

    def select(self, params: Leaves, optimizers: Iterable[Any]) -> Leaves:
        """Return those of `params` that no optimizer holds, and that have had no gradient since they are watched."""
        held = {id(param) for optimizer in optimizers for param in list_parameters(optimizer)}
        outside = {name: param for name, param in params.items() if param.requires_grad and id(param) not in held}
        known = {name: param for name, param in outside.items() if id(param) in self._hooks}
        for name in outside.keys() - known.keys():
            param = outside[name]
            note = partial(_note_gradient, self._with_gradient, id(param))
            # Only a tensor hook sees torch.autograd.grad, and FSDP2 calls only the other.
            self._hooks[id(param)] = param, [on_gradient(param, note), register_tensor_hook(param, note)]
        self._with_gradient |= {id(param) for param in outside.values() if param.grad is not None}
        return {name: param for name, param in known.items() if id(param) not in self._with_gradient}

    @property
    def is_watching(self) -> bool:
        """Whether some parameter has been outside of the optimizers."""
        return bool(self._hooks)

    def list_trained(self, params: Leaves) -> list[str]:
        """Return the names of the watched `params` that have had a gradient."""
        return [name for name, param in params.items() if id(param) in self._with_gradient]

    def note_trained(self, params: Iterable[Tensor]) -> None:
        """Record that `params` have had a gradient on some rank."""
        self._with_gradient.update(map(id, params))

    def stop(self) -> None:
        """Remove the gradient hooks."""
        while self._hooks:
            _, (_, hooks) = self._hooks.popitem()
            for hook in hooks:
                hook.remove()


@eager
def _note_gradient(ids: set[int], key: int, _: Tensor) -> None:
    ids.add(key)
