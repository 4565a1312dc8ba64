"""Notices a backward pass without samples that clears the gradients of earlier passes."""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor

from ptcollect.errors import warn_caller
from ptcollect.foundation.torch_internals import tensor_version


class EmptyPassCheck:
    """Follows one gradient. If neither it nor its weight has been replaced since the last pass, they accumulate."""

    def __init__(self) -> None:
        self._witness: tuple[Tensor, Tensor | None, int] | None = None  # weak references would break swap_tensors

    def __reduce__(self) -> tuple[type[EmptyPassCheck], tuple[()]]:
        return EmptyPassCheck, ()

    def note_pass(self, params: Iterable[Tensor], *, is_empty: bool) -> None:
        """Record a synchronized pass, after its results have been written to the gradients of `params`."""
        witness, self._witness = self._witness, None
        if not is_empty:
            if (param := min((p for p in params if p.grad is not None), key=Tensor.numel, default=None)) is not None:
                self._witness = param, param.grad, tensor_version(param)
        elif witness is not None and witness[0].grad is witness[1] and tensor_version(witness[0]) == witness[2]:
            warn_caller(
                "attach(weight=...): no rank had samples in this backward pass, so all gradients are zero, including "
                "any that earlier passes had accumulated; if you accumulate, run all passes of a step but the last "
                "under no_sync(), and let weight count the samples of the whole step",
                RuntimeWarning,
            )
