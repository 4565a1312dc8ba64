"""Makes `torch.distributed.checkpoint` write one whole replica.

It takes equal keys for equal values, and spreads them over the ranks by size. After local steps the values differ, so
it would pair one rank's first moment of Adam with another's second. With ``dedup_save_to_lowest_rank``, the first rank
that has a key writes it. torch has no default for that option, so the functions that get the planner are wrapped.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from ptcollect.errors import PipelineError
from ptcollect.foundation.torch_internals.methods import Patch, SharedPatches

_PACKAGE = "torch.distributed.checkpoint"
_CACHE_SUFFIX = " to the lowest rank"


def _list_patches() -> list[Patch]:
    patches = [Patch(import_module(f"{_PACKAGE}.state_dict_saver"), "_save_state_dict", _wrap_save)]
    # Since torch 2.7, `async_save` can send the planner to another process, in which nothing is patched.
    executors = f"{_PACKAGE}._async_process_executor"
    if find_spec(executors):
        patches.append(Patch(import_module(executors)._ProcessBasedAsyncCheckpointExecutor, "execute_save", _wrap_save))
    return patches


def _wrap_save(save: Callable[..., Any]) -> Callable[..., Any]:
    signature = inspect.signature(save)

    @functools.wraps(save)
    def save_first_replica(*args: Any, **kwargs: Any) -> Any:
        call = signature.bind(*args, **kwargs)
        options = call.arguments
        compares_plans = options.get("use_collectives", True) and not options.get("no_dist")
        if compares_plans:
            options["planner"] = _prefer_lowest_rank(options.get("planner"))
        return save(*call.args, **call.kwargs)

    return save_first_replica


def _prefer_lowest_rank(planner: Any) -> Any:
    if planner is None:
        planner = import_module(_PACKAGE).DefaultSavePlanner()
    if not hasattr(planner, "dedup_save_to_lowest_rank"):
        raise PipelineError(
            f"{_PACKAGE}: the ranks' weights and optimizer state differ after local steps, and "
            f"{type(planner).__name__} may save some tensors of each rank; derive it from DefaultSavePlanner. If it "
            "lets the lowest rank write each repeated key, give it the attribute dedup_save_to_lowest_rank = True"
        )
    if not planner.dedup_save_to_lowest_rank and hasattr(planner, "_cached_plans_key"):
        # With enable_plan_caching, all planners of a class would reuse a plan from before the local steps.
        planner._cached_plans_key += _CACHE_SUFFIX
    planner.dedup_save_to_lowest_rank = True
    return planner


first_replica_saves = SharedPatches(_list_patches)
"""Held by the models and optimizers whose tensors may differ between ranks."""
