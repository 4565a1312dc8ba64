"""The collectives that this rank has entered on the user's process groups, as torch's flight recorder lists them.

A group's sequence number is not enough. gloo also counts sends and receives, which differ between ranks, and the number
does not tell which thread has entered a collective, or whether it has ended.

torch 2.16 lists a failed collective as still running. It does not list the collectives of ptcollect's own NCCL
communicators, so its dump of a hang omits them.
"""

from __future__ import annotations

import math
import os
import pickle
from collections.abc import Collection
from contextlib import suppress
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from ptcollect.foundation.torch_internals.groups import get_device_backend

_DEVICE_RECORDERS = "nccl-legacy", "nccl2"  # each backend has its own (pytorch#192233)
_RECORDERS = "gloo", *_DEVICE_RECORDERS
_IS_ON_BY_DEFAULT = torch.__version__ >= "2.11"
_AUTOGRAD_THREAD = "pt_autograd"  # the prefix of the threads that run backward on a device


class Entry(NamedTuple):
    """A collective in the recorder."""

    group: str
    number: int
    """Its position among the collectives of its group, which is the same on all members."""


def count_operations() -> dict[str, int]:
    """Return an upper bound on the number of collectives that this rank has issued, by process group name."""
    counts: dict[str, int] = {}
    for group, name in list(dist.distributed_c10d._world.pg_names.items()):
        with suppress(AttributeError, RuntimeError):  # not every backend counts
            backends = {get_device_backend(group, device) for device in group._device_types}
            counts[name] = sum(backend._get_sequence_number_for_group() for backend in backends)
    return counts


def count_unrecorded_operations() -> dict[str, int]:
    """Return `count_operations` on a release whose recorder is off by default, unless it has been switched on."""
    if _IS_ON_BY_DEFAULT or any(_dump(name, has_entries=False).get("pg_status") for name in _RECORDERS):
        return {}
    return count_operations()


def list_members(name: str) -> list[int]:
    """Return the global ranks of the group `name`; none if it has been destroyed."""
    world = dist.distributed_c10d._world
    groups = [group for group, each in list(world.pg_names.items()) if each == name]
    return [rank for group in groups for rank in world.pg_group_ranks.get(group, ())]


def read_activity() -> str:
    """Return a text that changes whenever a collective begins or ends; "" only if all have ended. This is cheap."""
    statuses = {name: _dump(name, has_entries=False).get("pg_status", {}) for name in _RECORDERS}
    groups = [group for status in statuses.values() for group in status.values()]
    is_idle = all(group["last_enqueued_collective"] == group["last_completed_collective"] for group in groups)
    # nccl2 shares a group's status with gloo, so the last collective can end before an earlier one.
    return "" if is_idle and not statuses["nccl2"] else str(groups)


def list_pending(threads: Collection[int], since: int, *, includes_host: bool = True) -> list[Entry]:
    """Return the unfinished collectives of `threads` and of their backward passes, the oldest first.

    Args:
        threads: identifiers of Python threads.
        since: the earliest `time.time_ns`. An older entry may belong to a destroyed group of the same name.
        includes_host: whether to list those of gloo, and not only those that are queued on a device.
    """
    names = ["gloo"] if includes_host else []
    # Blocking wait has no watchdog, so a collective stays listed unless its Work is waited for.
    if not _has_blocking_wait():
        names += _DEVICE_RECORDERS
    known, pending = count_operations(), []
    for record in (record for name in names for record in _list_records(name, only_active=True)):
        thread = record.get("thread_id")  # older releases do not record it
        is_own = thread is None or int(thread) in threads or record["thread_name"].startswith(_AUTOGRAD_THREAD)
        is_current = record["time_created_ns"] >= since and record["process_group"][0] in known
        if is_own and is_current and not record["retired"]:
            pending.append(_read_entry(record))
    return pending


def _has_blocking_wait() -> bool:
    setting = os.environ.get("TORCH_NCCL_BLOCKING_WAIT", os.environ.get("NCCL_BLOCKING_WAIT", ""))
    return setting.lower() in ("1", "y", "yes", "t", "true")


def find_last_entered() -> dict[str, int]:
    """Return the sequence number of this rank's latest collective on each process group.

    If the flight recorder has dropped that entry, the number is an upper bound. This function reads the whole recorder,
    which can take 0.1 s.
    """
    # The newest entry counts, because older ones may belong to a destroyed group of the same name.
    newest = [dict(map(_read_entry, _list_records(name, only_active=False))) for name in _RECORDERS]
    recorded = dict(sorted(entry for entries in newest for entry in entries.items()))
    return {name: min(count, recorded.get(name, count)) for name, count in count_operations().items()}


def list_all_reduce_sizes(ranks: frozenset[int], since: int) -> list[tuple[int, int]]:
    """Return the `time.time_ns` and the elements of each all-reduce since `since`, on groups with all `ranks`."""
    groups = {name for name in count_operations() if ranks.issubset(list_members(name))}
    sizes = []
    for record in (record for name in _RECORDERS for record in _list_records(name, only_active=False)):
        is_all_reduce = "allreduce" in record["profiling_name"].replace("_", "")
        if is_all_reduce and record["time_created_ns"] >= since and record["process_group"][0] in groups:
            sizes.append((record["time_created_ns"], sum(map(math.prod, record["input_sizes"]))))
    return sizes


def _read_entry(record: dict[str, Any]) -> Entry:
    return Entry(record["process_group"][0], record["collective_seq_id"])


def _list_records(name: str, *, only_active: bool) -> list[dict[str, Any]]:
    records = _dump(name, has_entries=True, only_active=only_active).get("entries", ())
    return [record for record in records if not record["is_p2p"]]


def _dump(name: str, *, has_entries: bool, only_active: bool = False) -> dict[str, Any]:
    function = "_dump_nccl_trace" if name == "nccl-legacy" else "_dump_fr_trace"
    dump = getattr(torch._C._distributed_c10d, function, None)
    if dump is None:  # a build without NCCL has no recorder for it
        return {}
    try:
        pickled = dump(has_entries, False, only_active, **({"backend": name} if name == "nccl2" else {}))
    except TypeError:  # nor has an older release one for nccl2
        return {}
    trace: dict[str, Any] = pickle.loads(pickled)
    return trace
