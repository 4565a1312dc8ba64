"""Converts the checkpoints of earlier releases, and their folders of `torch.distributed.checkpoint`."""

from __future__ import annotations

import re

from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.replicas import Replicas
from ptcollect.migrations.edits import migrate_edits

LONG_AGO = -(1 << 30)
"""In ``"last_trained"``: the parameter has been trained, and has gone through a round since."""

_RANK_PREFIX = re.compile(r"rank(\d+)/(.+)")
"""The prefix of a per-rank entry in format 0."""


def migrate_replicas(replicas: Replicas) -> Replicas:
    """Return the loaded `replicas` in the current layout."""
    entries = [_migrate_replica(entry) for entry in replicas.entries]
    stand_in = _migrate_replica(replicas.stand_in) if replicas.stand_in else {}
    return replicas._replace(entries=entries, stand_in=stand_in)


def _migrate_replica(replica: State) -> State:
    """Return a replica in the current layout. Format 2 held each optimizer's state dict in torch's layout only."""
    last_trained = replica.get("last_trained", dict.fromkeys(replica["weights"], LONG_AGO))
    optimizers = [each if "state_dict" in each else _migrate_optimizer(each) for each in replica["optimizers"]]
    edits = migrate_edits(replica.get("edits"), replica["weights"], optimizers)
    return {"new": []} | replica | {"edits": edits, "last_trained": last_trained, "optimizers": optimizers}


def _migrate_optimizer(saved: State) -> State:
    state = {index: dict(entries) for index, entries in saved["state"].items()}
    for index, key in saved["sharded"]:
        state[index][key] = {"dtensor": state[index][key], "like": index, "layout": ()}  # see `mark_dtensor`
    return {
        "state_dict": {key: value for key, value in saved.items() if key != "sharded"} | {"state": state},
        "sizes": [len(group["params"]) for group in saved["param_groups"]],
        "in_use": True,
    }


def split_owner(keys: tuple[str, ...]) -> tuple[int | None, tuple[str, ...]]:
    """Return the rank that saved a folder's entry in format 0, or None, and the entry's `keys` without that rank."""
    for index, key in enumerate(keys):
        if match := _RANK_PREFIX.fullmatch(str(key)):
            is_scalar = keys[index - 1] == match[2] == "weight"  # push-sum's was wrapped in a dict for its prefix
            return int(match[1]), keys[:index] if is_scalar else (*keys[:index], match[2], *keys[index + 1 :])
    return None, keys
