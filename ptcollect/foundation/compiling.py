"""Decorators that make a communicating call a graph break in `torch.compile`, unless it is traced as an operator."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, ParamSpec, TypeVar

import torch
from torch.torch_version import TorchVersion

from ptcollect.foundation.tracebacks import drop_internal_frames

P = ParamSpec("P")
R = TypeVar("R")

_REASON = (
    "this ptcollect function cannot be compiled: only pipeline(tree) and pipeline.update can be in a graph; move "
    "chain, init, start, pc.vmap, simulate and the adapters out of the compiled function, or use fullgraph=False"
)
_DISABLE_OPTIONS = {"reason": _REASON} if "reason" in inspect.signature(torch.compiler.disable).parameters else {}
_get_frame_callback: Callable[[], object] = object  # assumes that a callback is set, which costs only time
# In torch 2.6, each call of this function releases a reference that it does not own, until the process crashes.
# 2.13 is the oldest release on which a test shows that it does not.
if TorchVersion(torch.__version__) >= "2.13":
    _get_frame_callback = getattr(torch._C._dynamo.eval_frame, "get_eval_frame_callback", object)


def eager(function: Callable[P, R]) -> Callable[P, R]:
    """Keep the compiler out of `function` and all that it calls.

    `torch.compiler.disable` does that too, but takes a second to import the compiler. This decorator calls it only
    if the compiler is already imported. It also shortens the tracebacks of errors about the user's input.
    """
    return _forbid_inlining(_wrap(function, None))


def eager_unless(
    can_record: Callable[[], bool], record: Callable[..., Any]
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Like `eager`, but if `can_record` returns True, the compiler traces `record` in place of the function."""
    return lambda function: _wrap(function, (can_record, record))


def skip_frames(function: Callable[P, R]) -> Callable[P, R]:
    """Keep the compiler from compiling `function`, and all that it calls, when it is called from outside a graph."""
    with suppress(AttributeError):  # then the compiler tries, and mostly finds nothing to compile
        frames: Any = torch._C._dynamo.eval_frame
        function.__code__ = function.__code__.replace()  # the mark is on the code, which closures share
        if hasattr(frames, "set_code_exec_strategy"):
            skip = frames._FrameAction.SKIP
            frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, skip))
        else:  # torch 2.6 can skip only the function's own frame
            frames.skip_code(function.__code__)
    return function


def _forbid_inlining(function: Callable[P, R]) -> Callable[P, R]:
    vars(function).update(_torchdynamo_disable=True, _torchdynamo_disable_msg=_REASON)
    return skip_frames(function)


@_forbid_inlining  # pc.vmap calls it, perhaps in compiled code
def _wrap(function: Callable[P, R], recorder: tuple[Callable[[], bool], Callable[..., R]] | None) -> Callable[P, R]:
    disabled: list[Callable[P, R]] = []  # not a nonlocal variable, whose assignment the compiler can lose

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        is_compiling = torch.compiler.is_dynamo_compiling()
        if is_compiling and recorder and recorder[0]():
            return recorder[1](*args, **kwargs)
        if not disabled and (is_compiling or "torch._dynamo" in sys.modules):  # the compiler must not trace that dict
            wrapper = torch.compiler.disable(function, **_DISABLE_OPTIONS)  # type: ignore[no-untyped-call]
            disabled.append(wrapper)  # in one statement, torch 2.6 would warn that it cannot trace `append`
        if is_compiling:  # the compiler cannot resume after a graph break within `try`
            return disabled[0](*args, **kwargs)
        try:
            # Without a callback, no frame can be compiled, and the wrapper would only cost time for each gradient.
            return (disabled[0] if disabled and _get_frame_callback() is not None else function)(*args, **kwargs)
        except Exception as error:
            drop_internal_frames(error)
            raise

    return call
