"""Convert a user's argument to a pipeline, or raise an error that suggests a fix."""

from __future__ import annotations

from typing import Any

import torch

from ptcollect.codecs.codec import Codec
from ptcollect.errors import PipelineError
from ptcollect.foundation.value import is_tree, refuse_function
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage import Stage

BASELINE_ADVICE = (
    'for a baseline, use "dense", which averages without compression, or run without ptcollect, for example with '
    'SyncCallback("off")'
)


def parse_if_text(value: Any) -> Any:
    """Return the pipeline that `value` describes if it is text, and any other value unchanged."""
    return Pipeline.parser(value) if isinstance(value, str) else value


def read_pipeline(caller: str, pipeline: Any, second: Any = None, *, takes: str = "pipeline, ...") -> Pipeline:
    """Return the first argument of `caller` as a pipeline, parsed if it is text; `second` is the argument after it.

    Raises:
        TypeError: the two arguments are swapped.
        ValueError: the text cannot be parsed.
        PipelineError: `pipeline` is something else.
    """
    if isinstance(pipeline, Pipeline):
        return pipeline
    call, kind = f"{caller}({takes})", type(pipeline).__name__
    if isinstance(second, Pipeline):
        raise TypeError(f"{call}: the pipeline comes first; got {kind} and then {second!r}")
    value = parse_if_text(pipeline)
    if isinstance(value, Pipeline):
        return value
    if isinstance(value, (torch.nn.Module, torch.optim.Optimizer)) or is_tree(value):
        example = takes.replace("pipeline", '"dense"')
        raise PipelineError(f"{call}: the pipeline comes first; got {kind}; write, for example, {caller}({example})")
    refuse_function(caller, "pipeline", value)
    raise PipelineError(f"{call}: expected a pipeline, got {type(value).__name__}: {value!r}{_suggest_pipeline(value)}")


def _suggest_pipeline(value: Any) -> str:
    """Return an error-message suffix on how to turn a codec, stage or list of stages into a pipeline, or else ""."""
    if value is None:
        return f"; {BASELINE_ADVICE}"
    if isinstance(value, (list, tuple)) and value and all(isinstance(each, Stage) for each in value):
        return f"; compose them: chain({', '.join(map(repr, value))})"
    feedback = "; a biased approximation also needs error_feedback() as the first stage"
    if isinstance(value, Codec):
        return f"; add a reducer: chain(compress({value!r}), average()){feedback}"
    if not isinstance(value, Stage):
        return ""
    stages = value.list_chained_stages()
    lacks_feedback = any(stage.loses for stage in stages) and all(stage.name != "error_feedback" for stage in stages)
    return f"; add a reducer: {suggest_chain(value)}{feedback if lacks_feedback else ''}"


def suggest_chain(transform: Any) -> str:
    """Return the code of a chain of `transform` and a reducer, for error messages."""
    if any(stage.name == "partition" and stage.stateful for stage in transform.list_chained_stages()):
        return f"chain(average(), {transform!r})"
    return f"chain({transform!r}, {suggest_ending(transform)})"


def suggest_ending(transform: Any) -> str:
    """Return the code of the stages that would complete a chain that starts with `transform`, for error messages."""
    reducer: str = transform.example_reducer() if hasattr(transform, "example_reducer") else "average()"
    stages = transform.list_chained_stages()
    needs_codec = any(stage.name == "error_feedback" for stage in stages) and not any(stage.loses for stage in stages)
    return f'compress("int8"), {reducer}' if needs_codec else reducer
