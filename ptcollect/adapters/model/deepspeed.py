"""Whether a pipeline conflicts with a DeepSpeed engine around its model. DeepSpeed is never imported."""

from __future__ import annotations

import sys
import weakref
from typing import Any

from torch.utils.weak import WeakIdKeyDictionary

from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.model.ranks import find_peers, ranks_of
from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.heap import find_instances
from ptcollect.foundation.options import Group
from ptcollect.stages.inputs import runs_on_weights
from ptcollect.stages.pipeline import Pipeline

_ENGINE_MODULE = "deepspeed.runtime.engine"
SWITCH_TO_FSDP2 = "switch to FSDP2, with fully_shard or in the Trainer's or accelerate's settings (see docs/jobs.md)"
_FIXES = (
    f"under ZeRO-1 or 2, use examples/deepspeed_zero.py, also with the Trainer. Under ZeRO-3, {SWITCH_TO_FSDP2}. "
    "Under ZeRO-0, use DDP, or in a custom loop set engine.enable_backward_allreduce = False and call sync_grads "
    "before engine.step(). For DiLoCo between nodes in a custom loop, see examples/deepspeed_nodes.py"
)
_REPEATS = "DeepSpeed averages the gradients over the same ranks at every step, so no traffic is saved"

_engines: Any = WeakIdKeyDictionary()  # weak references to a model's engines, by its first parameter


def refuse_deepspeed_engine(pipeline: Pipeline, layout: ModelLayout, group: Group | None) -> None:
    """Raise a PipelineError if the model passed to `attach` has a DeepSpeed engine that conflicts with `pipeline`."""
    engine_class = _get_engine_class()
    for engine in layout.module.modules() if engine_class and layout.module is not None else ():
        if isinstance(engine, engine_class):
            bypass = _explain_bypass(engine, "sync_params" if runs_on_weights(pipeline) else "overlap")
            if bypass or _shares_ranks(engine, pipeline, group):
                raise PipelineError(f"attach({pipeline.as_typed}, engine): {bypass or _REPEATS}; {_FIXES}")


def check_deepspeed(caller: str, pipeline: Pipeline, layout: ModelLayout, group: Group | None) -> None:
    """Warn if an engine around the model repeats the work of `pipeline`.

    Raises:
        PipelineError: the engine does not use the result of `pipeline`, and training would be wrong.
    """
    for engine in _find_engines(layout) if _get_engine_class() else ():
        bypass, repeats = _explain_bypass(engine, caller), _shares_ranks(engine, pipeline, group)
        owner = next((claim.owner for claim in layout.claims), f"{caller}({pipeline.as_typed}, ...)")
        # DeepSpeed's own mean can stand in for that of a gradient pipeline, but not for an outer step.
        is_replaced = repeats and caller != "sync_params"
        is_lost = not is_replaced and len(find_peers(pipeline, group)) > 1
        leaks = repeats and caller == "overlap" and _reduces_in_parts(engine)
        if bypass and (is_lost or leaks):
            raise PipelineError(f"{owner}: {bypass}; {_FIXES}")
        if repeats:
            warn_caller(f"{owner}: {_REPEATS}; {_FIXES}", RuntimeWarning)


def _shares_ranks(engine: Any, pipeline: Pipeline, group: Group | None) -> bool:
    """Return whether `engine` averages gradients between ranks that `pipeline` combines."""
    is_on = (engine.enable_backward_allreduce or engine.pipeline_parallelism) and not engine.inside_no_sync_ctxt
    return is_on and len(ranks_of(engine.seq_data_parallel_group) & find_peers(pipeline, group)) > 1


def _explain_bypass(engine: Any, caller: str) -> str:
    """Return why `engine` does not train with the tensors that `caller` writes; "" if it does."""
    if caller == "sync_params":
        has_copies = engine.basic_optimizer is not None and engine.optimizer is not engine.basic_optimizer
        return "DeepSpeed steps its own copy of the weights, which undoes every round" if has_copies else ""
    # ZeRO-1 takes the gradients after backward, unless the loop postpones that, and higher stages during it.
    is_too_late = caller == "sync_grads" and all(param.grad is None for param in engine.parameters())
    if engine.zero_optimization_stage() >= (1 if is_too_late else 2):
        return "DeepSpeed moves the gradients into its own buffers, so its steps miss the pipeline's result"
    return ""


def _reduces_in_parts(engine: Any) -> bool:
    """Return whether `engine` uses ZeRO-2 with more gradients than fit into one of its reduce buckets.

    It then frees gradients during backward, so the results that `overlap` writes would leak into the next step.
    """
    if engine.zero_optimization_stage() != 2:
        return False
    numel = sum(param.numel() for param in engine.module.parameters() if param.requires_grad)
    return bool(numel > engine.zero_reduce_bucket_size())


def _find_engines(layout: ModelLayout) -> list[Any]:
    """Return the engines that train any of the parameters. The heap is searched once for each model."""
    if (first := next(iter(layout.parameters.values()), None)) is None:
        return []
    if first not in _engines:
        ids = {id(each) for each in layout.parameters.values() if each.requires_grad}
        engines = [each for each in find_instances(_get_engine_class()) if "module" in vars(each)]
        _engines[first] = [weakref.ref(each) for each in engines if not ids.isdisjoint(map(id, each.parameters()))]
    alive = [engine for reference in _engines[first] if (engine := reference()) is not None]
    return [engine for engine in alive if not vars(engine).get("_destroyed")]


def _get_engine_class() -> Any:
    return getattr(sys.modules.get(_ENGINE_MODULE), "DeepSpeedEngine", None)
