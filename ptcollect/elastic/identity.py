"""Identifies training runs, to decide which of several runs continues and which processes may join it."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, replace

from ptcollect.foundation.value import fingerprint

UNKNOWN_ID = "unknown"
"""The id of every run whose checkpoint was written without one."""


@dataclass(frozen=True)
class Identity:
    """Identifies a training state and its run.

    It is equal on all members that hold the state. The membership service receives it as the text `made_at`.
    """

    id: str = ""
    """Drawn in the first round and kept in checkpoints; empty before."""
    name: str = ""
    pipeline: str = ""
    """Fingerprint of the pipeline."""
    model: str = ""
    """Fingerprint of the names, shapes and dtypes of the model."""
    parts: int = 1
    """Number of shards."""
    place: str = ""
    """Where the last round took place. It tells apart the two sides of a network partition."""
    since: float = 0.0
    """Unix time of the first round after the run started or resumed; 0 before."""
    trained: bool = False
    """Whether the state came from a checkpoint, or a round has changed the parameters."""
    origin: str = ""
    """Three fingerprints of the weights from which the run began: of the trained values, of how the frozen parameters
    are stored, and of their values. It is empty for a joiner, and for a checkpoint without one."""

    def __str__(self) -> str:
        return f"run {self.name!r} ({self.id or 'new'})" if self.name else f"run {self.id or '(new)'}"

    def encode(self) -> str:
        """Serialize this identity as JSON, which `decode` parses."""
        return json.dumps(asdict(self))

    @staticmethod
    def decode(text: str) -> Identity:
        """Parse an identity from the JSON that `encode` returns.

        Text that is not a JSON object is stored in the `place` field, and the other fields keep their defaults.
        """
        return Identity(**json.loads(text)) if text.startswith("{") else Identity(place=text)

    def advance(self, place: str, time: float, *, moved: bool) -> Identity:
        """Return this identity updated for a completed averaging round.

        All members of the round must pass the same arguments. `moved` says whether the round changed the parameters.
        """
        run_id = self.id or fingerprint(f"{place} {time!r}").hex()[:12]
        return replace(self, id=run_id, place=place, since=self.since or time, trained=self.trained or moved)

    def find_conflict(self, running: Identity) -> str | None:
        """Return why a process with this identity must not adopt the state of `running`, or None if it may."""
        if (self.name and self.name != running.name) or (self.trained and self.id != running.id):
            return (
                f"it belongs to {self}, but the other workers belong to {running}; give each run its own lighthouse, "
                "or start without state=, run= and new=True to join their run"
            )
        if self.pipeline != running.pipeline:
            return "the other workers run a different pipeline or ptcollect version; use the same on all workers"
        if self.parts != running.parts:
            return (
                f"this island (replica group) splits the model into {self.parts} shards, but the others into "
                f"{running.parts}; FSDP2 shards are averaged separately, so start every island with the same number of "
                "ranks"
            )
        if self.model != running.model:
            return "the other workers train a different model; build the same model on all workers"
        is_new = bool(self.origin) and not self.trained
        return self._find_other_beginning(running) if is_new else None

    def _find_other_beginning(self, running: Identity) -> str | None:
        """Return why `running` may not be the run that this process was to start with ``new=True``, or None."""
        if self.name != running.name:
            difference, fix = "no name", f"pass run={running.name!r}"
        elif running.origin and _are_different(self.origin, running.origin):
            difference, fix = "other initial weights", "use the same seed or pretrained weights on all workers"
        elif not running.origin and not self.name:
            difference, fix = (
                "no name, and that run's checkpoint has no record of its initial weights",
                "give all workers the same run=",
            )
        else:
            return None
        return (
            f"the other workers belong to {running}, but it has new=True and {difference}. To join their run, drop "
            f"new=True, or {fix}; for a separate run, start another lighthouse"
        )


def _are_different(origin: str, other: str) -> bool:
    """Return whether two origins prove different weights. Workers may hold one frozen model in different dtypes."""
    (trained, storage, frozen), (other_trained, other_storage, other_frozen) = origin.split("-"), other.split("-")
    return trained != other_trained or (storage == other_storage and frozen != other_frozen)


def select_run(states: Collection[tuple[int, str]]) -> list[tuple[int, str]]:
    """Select the run that continues, and return its `states`: pairs of a round count and an encoded identity."""
    identities = {text: Identity.decode(text) for _, text in states}
    named = [each for each in identities.values() if each.trained and each.name]
    runs = defaultdict(list)
    for rounds, text in states:
        each = identities[text]
        # A process that restarted a named run from scratch gives way to that run's checkpoint.
        # If it began from other weights, it then raises, and the workers that have the checkpoint continue.
        is_restart = each.name and not each.trained
        gives_way = is_restart and any(replace(each, origin="").find_conflict(other) is None for other in named)
        if rounds >= 0 and not gives_way:
            runs[each.parts, each.name, each.id, each.pipeline, each.model, each.origin].append((rounds, text))

    def rank_run(members: list[tuple[int, str]]) -> tuple[object, ...]:
        """Return the sort key that decides which of several training runs continues.

        Active runs rank above runs that are starting, and then trained runs above untrained ones. Ties go to the older
        run, and then to the run with more members.
        """
        running = [identities[text].since for _, text in members if identities[text].since]
        trained = any(identities[text].trained for _, text in members)
        return bool(running), trained, -min(running, default=0.0), len(members), max(members)[0]

    return runs[max(runs, key=lambda run: (rank_run(runs[run]), run))] if runs else list(states)


def find_difference(here: Mapping[str, str], there: Mapping[str, str]) -> str | None:
    """Return the first difference between two models, each given as name -> shape and dtype."""
    if names := here.keys() ^ there.keys():
        return (
            f"{min(names)!r} is synchronized either by this worker or by the others, but not by both; build the same "
            "model and freeze the same parameters on all processes before pc.rounds(...)"
        )
    for name, kind in here.items():
        if kind != there[name]:
            return f"{name!r} is {kind} here and {there[name]} on the other workers; build the same model"
    return None
