"""Checks that all ranks of a DDP module run under the same command, before the pipeline waits for any of them.

A rank without the command runs no code of ptcollect, so a collective would hang or corrupt DDP's messages. Instead,
each rank posts its settings to the store before it enters DDP's constructor. That constructor is a collective, so a key
that is missing afterwards will never come.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import torch.distributed as dist

from ptcollect.adapters.model.ranks import ranks_of
from ptcollect.errors import PipelineError
from ptcollect.foundation.torch_internals.groups import get_store, is_dry_run

_NAMED_RANKS = 8


def post_settings(settings: str) -> None:
    """Publish that this rank runs under the command, with `settings`."""
    if not dist.is_initialized() or is_dry_run(dist.group.WORLD):
        return
    store = get_store(dist.group.WORLD)
    key = _name_key(dist.get_rank())
    store.set(key, settings)
    store.get(key)  # `set` returns before the store's host has the value


def check_settings(settings: str, group: Any, *, have_all_posted: bool) -> None:
    """Raise a PipelineError unless all ranks of `group` have posted `settings`.

    `have_all_posted` says whether a collective has followed `post_settings`. If not, this waits for the ranks.
    """
    if not dist.is_initialized() or is_dry_run(dist.group.WORLD):
        return
    store = get_store(dist.group.WORLD)
    ranks = sorted(ranks_of(group))
    keys = [_name_key(rank) for rank in ranks]
    if not keys:  # the group is not registered with torch, so its ranks have no global numbers
        return
    if not have_all_posted:
        with suppress(RuntimeError):  # the error below names the ranks
            store.wait(keys)
    if not store.check(keys):
        missing = [str(rank) for rank in ranks if not store.check([_name_key(rank)])]
        named = ", ".join(missing[:_NAMED_RANKS]) + (", ..." if len(missing) > _NAMED_RANKS else "")
        raise PipelineError(
            f"python -m ptcollect run: expected all ranks to run under this command, but rank {named} did not start "
            "under it, or cannot import ptcollect; put the same command before the job's on every node"
        )
    for rank, posted in zip(ranks, store.multi_get(keys), strict=True):
        if posted.decode() != settings:
            raise PipelineError(
                f"python -m ptcollect run: expected the same settings on all ranks, but rank {dist.get_rank()} has "
                f"{settings}, and rank {rank} has {posted.decode()}; use the same command and release on every node"
            )


def _name_key(rank: int) -> str:
    return f"ptcollect/run/{rank}"
