"""The errors that ptcollect raises, under one root."""

from __future__ import annotations

import sys
import threading
import warnings
from types import FrameType

_LIBRARIES = frozenset(
    {
        "ptcollect",
        "torch",
        "accelerate",
        "deepspeed",
        "transformers",
        "lightning",
        "pytorch_lightning",
        "contextlib",
        "functools",
        "threading",
    }
)


def warn_caller(message: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning that is attributed to the user's code.

    The location is the nearest stack frame outside ptcollect, torch and the training frameworks. If this thread has no
    such frame, as on an autograd worker thread, the main thread's stack is used.
    """
    # This function's own frame in a local would be a cycle, which keeps the tensors of all callers alive.
    caller, main = sys._getframe(1), threading.main_thread().ident or 0
    frame = _find_user_frame(caller) or _find_user_frame(sys._current_frames().get(main)) or caller
    module, registry = frame.f_globals.get("__name__", ""), frame.f_globals.setdefault("__warningregistry__", {})
    warnings.warn_explicit(message, category, frame.f_code.co_filename, frame.f_lineno, module, registry)


def _find_user_frame(frame: FrameType | None) -> FrameType | None:
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARIES:
        frame = frame.f_back
    return frame


class PtcollectError(Exception):
    """Base class of all exceptions that ptcollect defines.

    >>> import ptcollect as pc
    >>> try:
    ...     pc.chain(pc.bucketize(), pc.scale(2.0))
    ... except pc.PtcollectError as error:
    ...     print(type(error).__name__)
    PipelineError
    """


class PipelineError(PtcollectError):
    """A pipeline is composed incorrectly, or a stage violates the contract of its extension point.

    >>> import ptcollect as pc
    >>> pc.compress("bf16")(pc.scale(2.0))  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    ptcollect.errors.PipelineError: compress("bf16") has no reducer to wrap...
    """


class TreeMismatchError(PtcollectError):
    """The ranks passed different trees, pipelines, steps or options to one call; no result was produced.

    >>> import torch, ptcollect as pc
    >>> pc.simulate(
    ...     pc.ring_reduce(), [{"w": torch.zeros(5)}, {"w": torch.zeros(3)}]
    ... )  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    ptcollect.errors.TreeMismatchError: leaf 'w': rank 0 has (5,) float32...
    """


class CallMismatchError(TreeMismatchError):
    """The ranks made different calls: their pipelines, steps or options differ, and not just their trees."""


class OutOfTurnError(TreeMismatchError):
    """The ranks issued mismatched pipeline calls during an overlapped backward pass (see `overlap`).

    The cause may simply be that backward triggered the same calls in a different order on each rank.
    """


class PeerLostError(PtcollectError, RuntimeError):
    """A peer died, raised, or stayed silent past the timeout, so this call cannot finish on any rank.

    It is a ``RuntimeError``, as the errors of torch's own collectives are. On NCCL, restart the job after it, because
    torch's watchdog may end any rank that was waiting for the peer.

    >>> import ptcollect as pc
    >>> (
    ...     issubclass(pc.PeerLostError, pc.PtcollectError),
    ...     issubclass(pc.PeerLostError, RuntimeError),
    ... )
    (True, True)
    """

    def __init__(self, text: str, *, gone: bool = False) -> None:
        super().__init__(text)
        self.gone = gone
        """Whether the peer was lost without reporting an error, so that later calls with it are likely to fail too."""


class NonFiniteError(PtcollectError):
    """A value that must be finite is NaN or Inf.

    >>> import ptcollect as pc
    >>> issubclass(pc.NonFiniteError, pc.PtcollectError)
    True
    """
