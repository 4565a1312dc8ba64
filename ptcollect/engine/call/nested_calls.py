"""Refuses a call that a stage makes while it runs, in the same way on every interpreter.

Such a call would block the coroutine of its stage. Real ranks would deadlock, and a simulated rank would be alone.
"""

from __future__ import annotations

from contextvars import ContextVar

from ptcollect.errors import PipelineError
from ptcollect.stages.pipeline import Pipeline

in_stage: ContextVar[bool] = ContextVar("in a stage", default=False)
"""Whether the scheduler is running a coroutine of a call."""


def refuse_nested_call(pipeline: Pipeline) -> None:
    """Raise for `pipeline`, which a stage has called, unless it needs no other rank, as a chain of maps does."""
    if pipeline.needs_group:
        raise explain_nested_call(pipeline.as_typed)


def explain_nested_call(name: str) -> PipelineError:
    """Return the error for the collective or pipeline `name`, which a stage has called."""
    return PipelineError(
        f"{name} was called inside a stage, which can communicate only through its arguments. In a @pc.transform, "
        "write await reduce(tree) for a mean, or await context.all_reduce(x) for a sum. In a @pc.reducer, write await "
        "comm.all_gather(x), comm.all_to_all(x) or comm.exchange(...). A map cannot communicate, so make it one of "
        "those two. Nor can a schedule, so call the mean outside of it. To run pipelines one after the other, write "
        "chain(first, second)"
    )
