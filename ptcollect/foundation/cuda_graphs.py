"""Errors for work that a CUDA graph cannot capture. A replay repeats the kernels, but nothing that ran on the host."""

from __future__ import annotations

from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.events import is_capturing

_FIX = (
    "synchronize outside the graph, for example by capturing only the model with torch.cuda.make_graphed_callables or "
    'torch.compile(mode="reduce-overhead")'
)


def build_capture_error(subject: str, reason: str, fix: str = _FIX) -> PipelineError:
    """Return the error for a `subject` that is being captured."""
    return PipelineError(f"{subject} cannot be captured in a CUDA graph, because {reason}; {fix}")


def refuse_captured_read(option: str, value: object) -> None:
    """Raise if the `value` of an `option`, which the host is about to read, is on the GPU during a capture."""
    if isinstance(value, Tensor) and value.is_cuda and is_capturing():
        raise build_capture_error(option, "the host must read its value from the device")


def is_capture_error(error: RuntimeError) -> bool:
    """Return whether torch or CUDA has rejected an operation because the current stream is being captured."""
    return "captur" in str(error).lower() and is_capturing()
