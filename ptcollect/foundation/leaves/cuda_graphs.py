"""Errors for work that a CUDA graph cannot capture. A replay repeats the kernels, but nothing that ran on the host."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from ptcollect.errors import PeerLostError, PipelineError
from ptcollect.foundation.leaves.events import is_capturing

_FIX = (
    'capture only the model, with torch.cuda.make_graphed_callables or torch.compile(mode="reduce-overhead"), or '
    "capture forward and backward of a plain module without attach, and call sync_grads after each replay. Do not "
    "assign to .grad between replays, because the graph keeps writing to the old tensors"
)


def build_capture_error(subject: str, reason: str, fix: str = _FIX) -> PipelineError:
    """Return the error for a `subject` that is being captured."""
    return PipelineError(f"{subject} cannot be captured in a CUDA graph, because {reason}; {fix}")


def refuse_captured_weight(weight: Any) -> None:
    """Raise a PipelineError during a capture if the option ``weight`` may change, as every replay keeps its value."""
    may_change = callable(weight) or (isinstance(weight, Tensor) and weight.is_cuda)
    if may_change and is_capturing():
        raise build_capture_error(
            "weight",
            "a replay can neither call a function nor read a tensor on the host",
            "omit weight=, and multiply each rank's loss by a tensor that holds its weight divided by the ranks' mean "
            "weight. Or capture only the model, with torch.cuda.make_graphed_callables. sync_grads also takes a number",
        )


def is_capture_error(error: RuntimeError) -> bool:
    """Return whether torch or CUDA has rejected an operation because the current stream is being captured."""
    if isinstance(error, PeerLostError) and error.gone:  # its advice mentions the capture
        return False
    return "captur" in str(error).lower() and is_capturing()
