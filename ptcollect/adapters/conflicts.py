"""Who else averages or shards a model's parameters, and whether that conflicts with a pipeline.

Every adapter asks here, and the answer depends on process groups. A wrapper that averages over other ranks is part of a
hierarchy. One that averages over the pipeline's ranks wastes traffic, and one that shards over them corrupts the model.
The shards of DTensors are checked in each call, by `refuse_to_mix`.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from ptcollect.adapters.fsdp_modules import find_units
from ptcollect.adapters.handle import Handle
from ptcollect.adapters.wrappers import find_ddps, find_fsdp1, register_wrapper
from ptcollect.errors import PipelineError
from ptcollect.leaves.dtensors import is_dtensor
from ptcollect.leaves.modules import ddp_of
from ptcollect.options import Group
from ptcollect.runtime.process_groups import Members, members_of
from ptcollect.stages.pipeline import Pipeline
from ptcollect.torch_internals import exists
from ptcollect.torch_internals.models import ddp_has_run, ddp_hooks, fsdp1_replicate_group

_USE_THE_HOOK = "give it the pipeline instead,\n    ddp.register_comm_hook(None, pc.as_ddp_hook(pipeline, ddp))\n"
_SHARD_ONLY = 'give it the shards alone: fully_shard(module, mesh=mesh["shard"]) on every module'


class _Averager(NamedTuple):
    name: str
    module: object
    ranks: frozenset[int]


def check_conflicts(
    adapter: str, pipeline: Pipeline, source: object, params: Mapping[str, Tensor], group: Group | None
) -> None:
    """Warn if `pipeline` repeats what a wrapper has done for `params`, which the user passed as `source`.

    Raises:
        PipelineError: it would mix shards, or `sync_grads` was given the very DDP module that has averaged.
    """
    if not pipeline.communicates:
        return
    register_wrapper(source)
    register_wrapper(given_ddp := ddp_of(source))
    refuse_fsdp1_shards(adapter, pipeline, params, group)
    if adapter == "sync_params" and pipeline.works_on != "parameters":
        return  # a broadcast or a single average does not try to save traffic
    for other in _find_averagers(source, params):
        ranks = find_peers(pipeline, group)
        if not ranks or not ranks <= other.ranks:
            continue
        if adapter == "sync_grads" and other.module is given_ddp:
            raise PipelineError(
                f"sync_grads({pipeline!r}, ddp): DDP has averaged these gradients already; {_USE_THE_HOOK}"
                "or run forward and backward within ddp.no_sync()"
            )
        if len(ranks) > 1:
            cost = "no step is local and no traffic is saved" if adapter == "sync_params" else "they are sent twice"
            fix = "use pc.attach(pipeline, ddp, optimizer), which replaces that" if other.name == "DDP" else _SHARD_ONLY
            warnings.warn(
                f"{adapter}({pipeline!r}, ...): {other.name} averages the gradients over the same ranks at every step, "
                f"so {cost}; {fix}",
                RuntimeWarning,
                stacklevel=5,
            )
            return


def refuse_sharded_optimizer(pipeline: Pipeline, optimizer: Any, group: Group | None) -> None:
    """Raise a PipelineError if ZeRO shards `optimizer` over ranks that are to take local steps."""
    zero = getattr(sys.modules.get("torch.distributed.optim"), "ZeroRedundancyOptimizer", ())  # slow to import
    if isinstance(optimizer, zero):
        shared = ranks_of(optimizer.process_group) & find_peers(pipeline, group)
        if len(shared) > 1:
            raise PipelineError(
                f"attach({pipeline!r}, ...): ZeroRedundancyOptimizer expects equal gradients on ranks "
                f"{sorted(shared)}, and with local steps each parameter would learn from one rank's data; use a plain "
                'optimizer, or a gradient pipeline such as "int8"'
            )


def refuse_fsdp1_shards(adapter: str, pipeline: Pipeline, params: Mapping[str, Tensor], group: Group | None) -> None:
    """Raise a PipelineError if `pipeline` would combine different shards of an FSDP1 model."""
    for wrapper in find_fsdp1(params.values()):
        mixed = find_peers(pipeline, group) & ranks_of(wrapper.process_group)
        if len(mixed) > 1 and wrapper.sharding_strategy.name != "NO_SHARD":
            raise PipelineError(
                f"{adapter}({pipeline!r}, ...): FullyShardedDataParallel gives the ranks {sorted(mixed)} different "
                "shards, and the pipeline would mix them; pass the ranks that hold the same shard, as in "
                'group=mesh["replicate"]'
            )


def refuse_inner_ddp(pipeline: Pipeline, module: nn.Module, group: Group | None) -> None:
    """Raise a PipelineError if `overlap` is given a DDP module that averages over the same ranks."""
    for ddp in module.modules():
        if isinstance(ddp, DistributedDataParallel) and find_peers(pipeline, group) <= _ddp_ranks(ddp):
            raise PipelineError(
                f"overlap({pipeline!r}, ddp): DDP averages these gradients itself; {_USE_THE_HOOK}or leave DDP out"
            )


def refuse_hsdp(adapter: str, pipeline: Pipeline, model: nn.Module, group: Group | None) -> None:
    """Raise a PipelineError if FSDP2 itself averages between replicas that `pipeline` is meant for."""
    peers = find_peers(pipeline, group)
    for name, unit in find_units(model).items():
        if len(peers & ranks_of(unit.replicate_group)) > 1:
            dim = (unit.mesh.mesh_dim_names or ["0"])[0]
            raise PipelineError(
                f"{adapter}: FSDP itself averages the gradient of {name!r} along {dim!r}, uncompressed, as its mesh "
                f"has that dim; {_SHARD_ONLY}"
            )


def find_peers(pipeline: Pipeline, group: Group | None) -> frozenset[int]:
    """Return the global ranks on the mesh dims along which `pipeline` sends, as far as torch.distributed knows them."""
    axes = {stage.axis for stage in pipeline.all_stages() if stage.sends}
    dims = members_of(group) if axes and dist.is_initialized() else []
    used = [dim for dim in dims if type(dim) is Members and (None in axes or dim.axis in axes)]
    return frozenset(rank for dim in used for rank in dim.global_ranks)


def ranks_of(group: Any) -> frozenset[int]:
    """Return the global ranks of a process group; none if it is None or was destroyed."""
    return frozenset(dist.get_process_group_ranks(group) if group is not None and exists(group) else ())


def _find_averagers(source: object, params: Mapping[str, Tensor]) -> Iterator[_Averager]:
    for ddp in find_ddps(params.values()):
        if ddp_has_run(ddp) and ddp.require_forward_param_sync:  # its last forward pass was outside of no_sync()
            yield _Averager("DDP", ddp, _ddp_ranks(ddp))
    for wrapper in find_fsdp1(params.values()):
        yield _Averager("FullyShardedDataParallel", wrapper, ranks_of(fsdp1_replicate_group(wrapper)))
    if isinstance(source, nn.Module) and any(map(is_dtensor, params.values())):
        for group in {unit.replicate_group for unit in find_units(source).values()}:
            yield _Averager("FSDP", source, ranks_of(group))


def _ddp_ranks(ddp: DistributedDataParallel) -> frozenset[int]:
    """Return the ranks over which `ddp` is known to average."""
    for hook in ddp_hooks(ddp):
        hook = getattr(hook, "target", hook)  # that of attach
        if isinstance(hook, Handle):
            return find_peers(hook.pipeline, hook._options["group"])
        if hook is not None and not hook.__module__.endswith(("default_hooks", "powerSGD_hook", "quantization_hooks")):
            return frozenset()
    return ranks_of(getattr(ddp, "process_group", None))
