"""Errors for work that a CUDA graph cannot capture. A replay repeats the kernels, but nothing that ran on the host."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from ptcollect.errors import PeerLostError, PipelineError, warn_caller
from ptcollect.foundation.leaves.events import is_capturing
from ptcollect.foundation.options import read_weight

_FIX = (
    'capture only the model, with torch.cuda.make_graphed_callables or torch.compile(mode="reduce-overhead"), or '
    "capture forward and backward of a plain module without attach, and call sync_grads after each replay. Do not "
    "assign to .grad between replays, because the graph keeps writing to the old tensors"
)


def build_capture_error(subject: str, reason: str, fix: str = _FIX) -> PipelineError:
    """Return the error for a `subject` that is being captured."""
    return PipelineError(f"{subject} cannot be captured in a CUDA graph, because {reason}; {fix}")


def read_captured_weight(weight: Any) -> Any:
    """Return the value of the option ``weight`` during a capture. Every replay keeps it, so a function gets a warning.

    Raises:
        PipelineError: the value is on the GPU.
    """
    value = read_weight(weight) if callable(weight) else weight
    if isinstance(value, Tensor) and value.is_cuda:
        raise build_capture_error("weight", "the host must read its value from the device")
    if callable(weight):
        warn_caller(
            "weight: the function is not called again when a CUDA graph is replayed, so every replay uses the present "
            "weights; if they change between steps, capture only the model, with torch.cuda.make_graphed_callables",
            RuntimeWarning,
        )
    return value


def is_capture_error(error: RuntimeError) -> bool:
    """Return whether torch or CUDA has rejected an operation because the current stream is being captured."""
    if isinstance(error, PeerLostError) and error.gone:  # its advice mentions the capture
        return False
    return "captur" in str(error).lower() and is_capturing()
