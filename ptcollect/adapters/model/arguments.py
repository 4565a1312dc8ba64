"""Validation and normalization of the arguments that all adapters take: the pipeline and the parameters."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, TypeAlias

import torch
from torch import Tensor

from ptcollect.adapters.model.fsdp_modules import reshard
from ptcollect.engine.functional.ranks import active_ranks
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.modules import parameters_of, without_wrappers
from ptcollect.foundation.leaves.tree import ROOT, name_leaves
from ptcollect.foundation.options import RunOptions, refuse_unknown_options
from ptcollect.foundation.torch_internals.func import in_transform
from ptcollect.foundation.value import whole_number
from ptcollect.stages.arguments import read_pipeline
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.unpaired_halves import refuse_unpaired_half

Parameters: TypeAlias = "torch.nn.Module | Mapping[str, Any] | Iterable[Any]"
"""A module, a tree of parameters, an optimizer's ``param_groups``, or ``parameters()`` or ``named_parameters()``."""


def read_gradient_pipeline(adapter: str, given: Any, second: Any, *, takes: str = "pipeline, module") -> Pipeline:
    """Like `read_pipeline`, for adapters that synchronize gradients.

    Raises:
        PipelineError: as for `read_pipeline`, or the pipeline is meant for parameters.
    """
    pipeline = read_pipeline(adapter, given, second, takes=takes)
    if pipeline.works_on == "parameters":
        raise PipelineError(
            f"{adapter}: {pipeline.as_typed} works on parameters, not on gradients; use sync_params(pipeline, module, "
            "state), with state = pipeline.init(module) before the first step, or under DDP attach(pipeline, ddp, "
            "optimizer)"
        )
    if pipeline._traits.halves and adapter != "sync_grads":
        refuse_unpaired_half(adapter, pipeline)
    return pipeline


def check_options_in_place(caller: str, options: RunOptions, *, write_failed: bool = False) -> None:
    """Validate the `options` of the in-place function named `caller`.

    Raise for an unknown option, for ``differentiable=True``, and under `vmap`. `torch.func` allows some writes, so its
    transforms raise only if `write_failed`.
    """
    refuse_unknown_options(options)
    is_transformed = active_ranks.get() or (write_failed and in_transform())
    if options.get("differentiable") is True or is_transformed:
        raise PipelineError(
            f"{caller} works in place, so it cannot be differentiated or batched; for derivatives or pc.vmap, use "
            "pipeline.update(tree, state)"
        )


def name_parameters(module_or_params: Parameters) -> dict[str, Tensor]:
    """Return a dict from name to parameter, for a module or any other form that `Parameters` allows.

    Raises:
        TypeError: the argument has none of those forms.
    """
    if isinstance(module_or_params, torch.nn.Module):
        reshard(module_or_params)
        return parameters_of(module_or_params)
    got = type(module_or_params).__name__
    params = _name_items(module_or_params)
    if not all(isinstance(each, Tensor) for each in params.values()):
        params = name_leaves(params)
    odd = next((name for name, each in params.items() if not isinstance(each, Tensor)), None)
    if ROOT not in params and module_or_params is not None:
        if odd is None:
            return params
        got += f" with a {type(params[odd]).__name__}"
        is_module = isinstance(params[odd], torch.nn.Module)
        got += "; for several modules write torch.nn.ModuleList(modules)" if is_module else f" at {odd!r}"
    raise TypeError(
        f"expected a module, a dict of parameters, module.parameters() or module.named_parameters(), got {got}"
    )


def _name_items(given: Any) -> dict[str, Any]:
    if isinstance(given, (Tensor, str)) or not isinstance(given, Iterable):
        return name_leaves(given)
    items = list(given.items() if isinstance(given, Mapping) else given)
    if all(isinstance(item, dict) and "params" in item for item in items):
        items = [item for param_group in items for item in _list_param_group(param_group)]
    pairs = [item if _is_named(item) else (index, item) for index, item in enumerate(items)]
    return {without_wrappers(str(name)): value for name, value in pairs}  # as in state and messages


def _list_param_group(param_group: dict[str, Any]) -> list[Any]:
    params = [param_group["params"]] if isinstance(param_group["params"], Tensor) else param_group["params"]
    if isinstance(params, Iterator):  # it would be empty at the next step
        params = param_group["params"] = list(params)
    return list(params)  # by position: "param_names" may repeat between groups


def _is_named(item: object) -> bool:
    return isinstance(item, tuple) and len(item) == 2 and not isinstance(item[0], Tensor)


def read_periods(given: str | Iterable[str]) -> dict[str, int]:
    """Return ``attach(optimizer_state=given)`` as key -> period in optimizer steps, with 1 for every round."""
    keys = (given,) if isinstance(given, str) else tuple(given)
    if not all(isinstance(key, str) for key in keys):
        raise TypeError(f'optimizer_state: expected keys such as ["exp_avg"], got {keys!r}')
    periods = dict.fromkeys(sorted(keys), 1)  # the order of a set differs between ranks
    if not isinstance(given, Mapping):
        return periods
    for key, value in given.items():
        with suppress(TypeError):
            value = operator.index(value)
        if value is not None:
            periods[key] = whole_number(f"optimizer_state[{key!r}]", value)
    return periods
