"""Choosing the ranks that ``state_dict()`` gathers from when an FSDP2 model is one pipeline-parallel stage.

If all stages have state, the first rank of the root mesh gets all of it. A stage without state does not communicate
when it saves, so each rank records in the store whether it takes part.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.foundation.torch_internals.groups import get_store
from ptcollect.foundation.torch_internals.models import root_mesh

_KEY = "ptcollect/gathers_state/{}"
_PATIENCE = timedelta(seconds=30)


def announce_stage(layout: ModelLayout, *, gathers_state: bool) -> None:
    """Tell the other pipeline-parallel stages, through the store, whether this rank joins checkpoint gathers."""
    model_mesh, root = _find_meshes(layout)
    if model_mesh.size() < root.size():
        with suppress(RuntimeError):  # the fake backend has no working store
            _get_store().add(_KEY.format(dist.get_rank()), int(gathers_state))


def find_holders(layout: ModelLayout) -> Any:
    """Return the mesh over which ``state_dict()`` gathers this rank's state, or None for the whole world."""
    model_mesh, root = _find_meshes(layout)
    if model_mesh.size() < root.size():
        store, keys = _get_store(), list(map(_KEY.format, root.mesh.flatten().tolist()))
        with suppress(RuntimeError):  # a rank has no handle, and the gather reports that it waits
            store.wait(keys, _PATIENCE)
            if not all(map(int, store.multi_get(keys))):
                return model_mesh
    return root if root.size() < dist.get_world_size() else None


def _find_meshes(layout: ModelLayout) -> tuple[Any, Any]:
    """Return the mesh of the model, and the mesh that it was sliced from."""
    shards: list[Any] = [shard for unit in layout.units.values() for shard in unit.list_shards()]
    model_mesh = max((shard.device_mesh for shard in shards), key=lambda each: int(each.size()))
    return model_mesh, max((root_mesh(unit.mesh) for unit in layout.units.values()), key=lambda each: int(each.size()))


def _get_store() -> Any:
    return get_store(dist.group.WORLD)
