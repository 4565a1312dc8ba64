"""`state_summary`: formats a pipeline's state as a human-readable table."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from ptcollect.foundation.leaves.tree import sorted_paths
from ptcollect.foundation.state.layout import State
from ptcollect.transforms.error_feedback import unpack_residual


def state_summary(state: State) -> str:
    """Format a state as a table, with the step and the norm of every residual.

    Args:
        state: a pipeline's state.

    Returns:
        Text to print: one line per parameter with a residual, largest norm first, and the other entries.

    >>> import torch, ptcollect as pc
    >>> residual = {"a": torch.ones(4), "b": torch.zeros(1)}
    >>> print(pc.state_summary({"step": 2, "error_feedback": {"residual": residual}}))
    step                     2
    error_feedback.residual  norm 2 in 2 tensors, 20 bytes
      a                      norm 2          largest 1
      b                      norm 0          largest 0
    """
    rows = list(_format_rows(state, ""))
    width = max((len(name) for name, _ in rows), default=0)
    return "\n".join(f"{name:<{width}}  {what}" for name, what in rows)


def _format_rows(state: State, prefix: str) -> Iterator[tuple[str, object]]:
    for key, value in state.items():
        name = f"{prefix}{key}"
        if not isinstance(value, dict):
            yield name, tuple(value.shape) if isinstance(value, Tensor) else value
        elif value and all(isinstance(leaf, Tensor) for leaf in value.values()):
            yield from _format_tensor_rows(name, value, norms=key == "residual")
        else:
            yield from _format_rows(value, f"{name}.")


def _format_tensor_rows(name: str, leaves: dict[str, Tensor], *, norms: bool) -> Iterator[tuple[str, str]]:
    held = f"{len(leaves)} tensors, {sum(leaf.nbytes for leaf in leaves.values())} bytes"
    if not norms:
        yield name, held
        return
    numbers = {path: unpack_residual(leaf) for path, leaf in leaves.items()}
    size = {path: float(torch.linalg.vector_norm(leaf)) for path, leaf in numbers.items()}
    yield name, f"norm {sum(norm**2 for norm in size.values()) ** 0.5:.3g} in {held}"
    for path in sorted(sorted_paths(leaves), key=lambda path: -size[path]):
        largest = float(numbers[path].abs().max()) if numbers[path].numel() else 0.0
        yield f"  {path}", f"norm {size[path]:<10.3g} largest {largest:.3g}"
