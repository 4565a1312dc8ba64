"""Opens a folder of `torch.distributed.checkpoint` wherever ``dcp.load`` finds it, with the entries of all ranks."""

from __future__ import annotations

import inspect
import itertools
import os
from contextlib import suppress
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch.distributed as dist


def open_checkpoint_reader(path: str | os.PathLike[str]) -> Any:
    """Return a ``StorageReader`` for a path or a URL, whose metadata also covers a save without collectives."""
    from torch.distributed.checkpoint.filesystem import FileSystemReader  # slow to import

    reader: Any = _open_url(path) if "://" in os.fspath(path) else FileSystemReader(path)
    try:
        metadata = reader.read_metadata()
    except FileNotFoundError:
        if not (parts := _read_metadata_of_ranks(reader)):
            raise
        metadata = _merge_metadata(parts)
    reader.read_metadata = lambda: metadata  # each load asks again
    return reader


def _open_url(url: str | os.PathLike[str]) -> Any:
    names = [f"torch.distributed.checkpoint.{prefix}fsspec_filesystem" for prefix in ("", "_")]  # private at first
    return import_module(next(filter(find_spec, names))).FsspecReader(url)


def _read_metadata_of_ranks(reader: Any) -> list[Any]:
    """Return what the ranks wrote under ``use_collectives=False``. This rank's is last, as ``dcp.load`` prefers it."""
    if "kwargs" not in inspect.signature(reader.read_metadata).parameters:  # torch before 2.9
        return []
    parts: list[Any] = []
    with suppress(FileNotFoundError):
        for rank in itertools.count():
            parts.append(reader.read_metadata(rank=rank))  # noqa: PERF401  (the error ends the list)
    with suppress(FileNotFoundError):
        parts.append(reader.read_metadata(rank=dist.get_rank() if dist.is_initialized() else 0))
    return parts


def _merge_metadata(parts: list[Any]) -> Any:
    items: dict[str, Any] = {}
    for name, item in (entry for part in parts for entry in part.state_dict_metadata.items()):
        if hasattr(item, "chunks") and name in items:  # each rank lists only its own shard of a DTensor
            item.chunks = list({chunk.offsets: chunk for chunk in items[name].chunks + item.chunks}.values())
        items[name] = item
    keys = {name: nested for part in parts for name, nested in (part.planner_data or {}).items()}
    places = {index: place for part in parts for index, place in part.storage_data.items()}
    return replace(parts[-1], state_dict_metadata=items, planner_data=keys, storage_data=places)
