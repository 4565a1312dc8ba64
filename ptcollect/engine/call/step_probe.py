"""Raises if replicas differ because their optimizers have not stepped alike.

The consistency check of a call carries a digest of the optimizer steps since the previous call. Ranks may step
differently on purpose, as with a sharded optimizer, so a difference is an error only if their weights differ too.
`rates.py` says which differences of learning rates count.
"""

from __future__ import annotations

import json
from array import array
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from ptcollect.engine.call.rates import Rate, are_far_apart, has_lasted
from ptcollect.foundation.leaves.tree import Leaves, sorted_paths
from ptcollect.foundation.value import fingerprint
from ptcollect.reducers.replicas import describe_differences
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import gather_bytes, make_control_comm
from ptcollect.stages.pipeline import Pipeline

_LONGEST_PAUSE = 127  # calls
_TURNS = 8  # calls in which only other optimizers may step, as those of a critic do
AVERAGE_METRIC = "Average a scheduler's metric over the ranks, and load its state on all of them"


class Updates(NamedTuple):
    """What has changed a rank's weights since its previous probe."""

    calls: int
    steps: int
    rates: list[Rate]
    """Those of each optimizer's last step."""
    was_loaded: bool
    """Whether the weights were written before the first call."""


@dataclass
class Backoff:
    """Skips the probes of more and more calls while the ranks step differently on purpose."""

    interval: int = 0
    remaining: int = 0
    apart_since: int | None = None
    """The step since which the ranks' rates have been far apart."""
    close_probes: int = 0
    """The number of probes since the last one that has found them so."""

    def skips_call(self) -> bool:
        """Count a call, and return whether it gets no probe. The ranks compare only if all of them have one."""
        self.remaining -= 1
        return self.remaining >= 0

    def record_verdict(self, *, differs: bool) -> None:
        """Record whether the ranks' updates differed."""
        self.close_probes += 1
        if self.close_probes > _TURNS:
            self.apart_since = None
        backs_off = differs and self.apart_since is None
        self.remaining = self.interval if backs_off else 0
        self.interval = min(2 * self.interval + 1, _LONGEST_PAUSE) if backs_off else 0

    def record_far_rates(self, step: int, *, is_scheduled: bool) -> bool:
        """Record that the rates are far apart at `step`, and return whether that has lasted. No probe is skipped."""
        if self.apart_since is None or self.apart_since > step:  # a new optimizer counts from 1
            self.apart_since = step
        self.close_probes = self.remaining = self.interval = 0
        return has_lasted(self.apart_since, step, is_scheduled=is_scheduled)


@dataclass
class StepProbe:
    """Compares `updates` across ranks. `sample_weights` is called only if they differ, and waits for the device."""

    updates: Updates
    sample_weights: Callable[[], Leaves]
    backoff: Backoff
    rate_fix: str = AVERAGE_METRIC
    differs: bool = False
    """Whether the consistency check has found that all ranks have a probe, and that some updates differ."""

    def digest(self) -> bytes:
        """Return a 16-byte hash of the updates."""
        _, steps, rates, was_loaded = self.updates
        values = array("d", [rate.value for rate in rates])
        return fingerprint(f"{steps} {was_loaded} {values.tobytes().hex()}")

    async def explain(self, pipeline: Pipeline, context: Context) -> str:
        """Return how unequal updates have made the weights differ, or "". All ranks get the same answer."""
        self.backoff.record_verdict(differs=self.differs)
        if not self.differs:
            return ""
        samples = self.sample_weights()
        routes = pipeline.sent(frozenset(samples), context)
        differences = await describe_differences({x: samples[x] for x in sorted_paths(samples)}, routes, context)
        rows = [(next(iter(differences.values()), ""), self.updates)]
        for axis in reversed(list(context.axes)):  # the innermost first, so that rows end up in the order of ranks
            texts = await gather_bytes(json.dumps(rows).encode(), make_control_comm(context, axis, "steps"))
            rows = [(difference, _read_updates(*fields)) for text in texts for difference, fields in json.loads(text)]
        difference = max(difference for difference, _ in rows)
        if not difference:
            return ""
        by_rank = [updates for _, updates in rows]
        causes = (_describe_cause(by_rank[0], updates, rank) for rank, updates in enumerate(by_rank))
        cause = next(filter(None, causes), "")
        if not cause:
            cause = self._judge_rates([each.rates for each in by_rank])
        return f"{difference}. {cause}" if cause else ""

    def _judge_rates(self, by_rank: list[list[Rate]]) -> str:
        """Return the cause if the rates have been far apart for long enough, and otherwise go on watching them."""
        first = by_rank[0]
        rank = next((rank for rank, rates in enumerate(by_rank) if any(map(are_far_apart, first, rates))), None)
        if rank is None:
            return ""
        step = max(rate.steps for rate in first)  # the first rank's count makes all ranks decide alike
        is_scheduled = any(rate.has_risen or rate.has_fallen for rate in first + by_rank[rank])
        if not self.backoff.record_far_rates(step, is_scheduled=is_scheduled):
            return ""
        own, other = ([rate.value for rate in by_rank[index]] for index in (0, rank))
        return f"Rank 0 has stepped with the learning rates {own}, and rank {rank} with {other}. {self.rate_fix}"


def _read_updates(calls: int, steps: int, rates: list[Any], was_loaded: bool) -> Updates:
    return Updates(calls, steps, [Rate(*fields) for fields in rates], was_loaded)


def _describe_cause(first: Updates, other: Updates, rank: int) -> str:
    if first.calls == other.calls and first.steps != other.steps:  # after a join, the ranks' probes can be out of turn
        return (
            f"Since they were last compared, rank 0 has taken {first.steps} optimizer steps, and rank {rank} has "
            f"taken {other.steps}. If the ranks run unequal numbers of micro-batches, run all but the last under "
            "no_sync(). Skip a step only on all ranks: unscale after the gradients are synchronized, and use "
            "ShardedGradScaler if some parameters belong to one rank"
        )
    if first.was_loaded != other.was_loaded:
        loaded, unchanged = (0, rank) if first.was_loaded else (rank, 0)
        return (
            f"Before the first step, rank {loaded} has written its weights, and rank {unchanged} has not. Load them on "
            "all ranks, or call sync_params(broadcast(), model) after loading"
        )
    return ""
