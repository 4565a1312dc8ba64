"""Raises if replicas differ because their optimizers have not stepped alike.

The consistency check of a call carries a digest of the optimizer steps since the previous call. Ranks may step
differently on purpose, as with a sharded optimizer, so a difference is an error only if their weights differ too.
"""

from __future__ import annotations

import json
import math
from array import array
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from ptcollect.foundation.leaves.tree import Leaves, sorted_paths
from ptcollect.foundation.value import fingerprint
from ptcollect.reducers.replicas import describe_differences
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import gather_bytes, make_control_comm
from ptcollect.stages.pipeline import Pipeline

_RATE_TOLERANCE = 1e-3  # unlike processors may compute an adaptive rate with other last bits


class Updates(NamedTuple):
    """What has changed a rank's weights since the previous call."""

    steps: int
    rates: list[float]
    """The learning rates of each optimizer's last step."""
    was_loaded: bool
    """Whether the weights were written before the first call."""


@dataclass
class Backoff:
    """Skips the probes of more and more calls while the ranks step differently on purpose."""

    interval: int = 0
    remaining: int = 0

    def skips_call(self) -> bool:
        """Count a call, and return whether it gets no probe. The ranks compare only if all of them have one."""
        self.remaining -= 1
        return self.remaining >= 0

    def record_verdict(self, *, differs: bool) -> None:
        """Record whether the ranks' updates differed."""
        self.remaining = self.interval if differs else 0
        self.interval = 2 * self.interval + 1 if differs else 0


@dataclass
class StepProbe:
    """Compares `updates` across ranks. `sample_weights` is called only if they differ, and waits for the device."""

    updates: Updates
    sample_weights: Callable[[], Leaves]
    backoff: Backoff
    differs: bool = False
    """Whether the consistency check has found that all ranks have a probe, and that some updates differ."""

    def digest(self) -> bytes:
        """Return a 16-byte hash of the updates."""
        steps, rates, was_loaded = self.updates
        return fingerprint(f"{steps} {was_loaded} {array('d', rates).tobytes().hex()}")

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
            rows = [(difference, Updates(*updates)) for text in texts for difference, updates in json.loads(text)]
        difference = max(difference for difference, _ in rows)
        causes = (_describe_cause(rows[0][1], updates, rank) for rank, (_, updates) in enumerate(rows))
        cause = next(filter(None, causes), "")
        return difference and cause and f"{difference}. {cause}"


def _describe_cause(first: Updates, other: Updates, rank: int) -> str:
    if first.steps != other.steps:
        return (
            f"Since the last synchronization, rank 0 has taken {first.steps} optimizer steps, and rank {rank} has "
            f"taken {other.steps}. If the ranks run unequal numbers of micro-batches, run all but the last under "
            "no_sync(). Skip a step only on all ranks: unscale after the gradients are synchronized, and use "
            "ShardedGradScaler if some parameters belong to one rank"
        )
    if not all(math.isclose(a, b, rel_tol=_RATE_TOLERANCE) for a, b in zip(first.rates, other.rates, strict=False)):
        return (
            f"Rank 0 has stepped with the learning rates {first.rates}, and rank {rank} with {other.rates}. Average a "
            "scheduler's metric over the ranks, and load its state on all of them"
        )
    if first.was_loaded != other.was_loaded:
        loaded, unchanged = (0, rank) if first.was_loaded else (rank, 0)
        return (
            f"Before the first step, rank {loaded} has written its weights, and rank {unchanged} has not. Load them on "
            "all ranks, or call sync_params(broadcast(), model) after loading"
        )
    return ""
