"""Checks on the replicas of an FSDP2 model whose pipeline runs only between the shards."""

from __future__ import annotations

import torch.distributed as dist

from ptcollect.adapters.fsdp.collectives import name_shards
from ptcollect.adapters.fsdp.residuals import count_holders
from ptcollect.adapters.fsdp.unmanaged import DENSE, find_widest_unit
from ptcollect.adapters.handle import GradientHandle
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.engine.call.caller import Caller
from ptcollect.engine.call.control import Control
from ptcollect.engine.distributed.engine import send_control
from ptcollect.errors import warn_caller
from ptcollect.foundation.leaves.modules import drop_frozen
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals.fsdp import count_running_stage_ranks
from ptcollect.foundation.torch_internals.models import root_mesh


def check_drift(handle: GradientHandle, layout: ModelLayout, names: dict[int, str], unmanaged: Leaves) -> None:
    """Check that replicated parameters are still equal across ranks, if a check is due.

    The pipeline runs only between shards, so comparing HSDP's replicas takes a separate message.
    """
    handle.drift.count_step()
    if not handle.drift.is_due:
        return
    units = layout.units.values()
    widest = find_widest_unit(layout)
    replicas = dict.fromkeys(widest.list_groups(), unmanaged) if unmanaged else {}
    for group in dict.fromkeys(unit.replicate_group for unit in units if unit.replicate_group is not None):
        shards = name_shards((unit for unit in units if unit.replicate_group is group), names)
        replicas[group] = replicas.get(group, {}) | drop_frozen(shards)
    for group, params in replicas.items():
        probe = handle.drift.make_probe(DENSE, params, group)
        if probe is None:
            continue
        send_control(Control("the check for drift"), {"group": group}, Caller(meter=handle._meter, probe=probe))
        handle.drift.report(probe)


def has_replica_sync(layout: ModelLayout) -> bool:
    """Return whether FSDP or another pipeline synchronizes the model with replicas."""
    has_hook = any(unit.has_replicas for unit in layout.units.values())
    return has_hook or any(claim.level != "shards" for claim in layout.claims)


def warn_of_unsynchronized_replicas(handle: GradientHandle, layout: ModelLayout) -> None:
    """Warn if FSDP's mesh leaves out ranks that nothing else synchronizes. Call this during a forward pass."""
    covered = count_holders(layout)
    is_complete = covered * _count_stage_ranks(layout) >= dist.get_world_size()
    if handle._like and not is_complete and not has_replica_sync(layout):
        warn_caller(
            f"{handle!r}: FSDP's mesh has {covered} of {dist.get_world_size()} ranks, and no hook averages gradients "
            'with the others. If they hold replicas, add sync_fsdp(pipeline, model, mesh["replicate"]). Ignore '
            "this warning if sync_params synchronizes them. If they hold pipeline-parallel stages, name that "
            'mesh dim "pp"',
            RuntimeWarning,
        )


def _count_stage_ranks(layout: ModelLayout) -> int:
    """Return the pipeline-parallel degree, in ranks. Call this during a forward pass."""
    mesh = root_mesh(find_widest_unit(layout).mesh)
    sizes = dict(zip(mesh.mesh_dim_names or (), mesh.shape, strict=False))
    return max(count_running_stage_ranks(), int(sizes.get("pp", 1)))
