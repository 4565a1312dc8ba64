"""`as_torchopt`: a pipeline as a gradient transformation of TorchOpt."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from typing_extensions import Unpack

from ptcollect.errors import PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.options import Options, RunOptions, refuse_unknown_options
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals.func import in_forward_ad, in_transform
from ptcollect.stages.arguments import read_pipeline
from ptcollect.stages.pipeline import Pipeline


class GradientTransformation(NamedTuple):
    """The pair of functions that TorchOpt chains."""

    init: Callable[[Any], State]
    update: Callable[..., tuple[Any, State]]


@eager
def as_torchopt(pipeline: Pipeline | str, **options: Unpack[RunOptions]) -> GradientTransformation:
    """Wrap `pipeline` as an ``(init, update)`` pair, to put before an optimizer in ``torchopt.chain``.

    >>> import torch, ptcollect as pc
    >>> init, update = pc.as_torchopt("dense")  # torchopt.chain(this, torchopt.adamw())
    >>> params = {"w": torch.zeros(2)}
    >>> update({"w": torch.ones(2)}, init(params), params=params)  # on one rank here
    ({'w': tensor([1., 1.])}, {})

    Args:
        pipeline: a gradient pipeline, or its text for `parse`.
        **options: see `RunOptions`. Pass a function for a ``weight`` that changes.

    Returns:
        A named tuple of ``init(params)`` and ``update(updates, state, params=None, inplace=True)``. The state is that
        of `pipeline`, so save it with `consolidate`. With ``inplace``, the result is a constant under plain autograd.
        ``donate=True`` lets the pipeline overwrite the updates.

    Raises:
        PipelineError: `pipeline` works on parameters.
        TypeError: an option is unknown.
    """
    pipeline = read_pipeline("as_torchopt", pipeline, None, takes="pipeline")
    if pipeline.works_on == "parameters":
        raise PipelineError(
            f"as_torchopt: {pipeline.as_typed} works on parameters, not on gradients; after apply_updates, write "
            "params, state = pipeline.update(params, state)"
        )
    refuse_unknown_options(options)
    Options.read(options | {"weight": None}, reads_scale=False)  # a function may have no weight yet
    step = _Step(pipeline, options)
    return GradientTransformation(step.init, step.update)


@dataclass(frozen=True, eq=False)
class _Step:
    pipeline: Pipeline
    options: RunOptions

    def init(self, params: Any) -> State:
        return self.pipeline.init(params)

    def update(self, updates: Any, state: State, params: Any = None, *, inplace: bool = True) -> tuple[Any, State]:
        options = self.options
        is_traced = in_transform() or in_forward_ad()
        if inplace and not is_traced:  # the parameters would keep the history of every step's update
            options = {"differentiable": False, **options}
        return self.pipeline.update(updates, state, params, **options)
