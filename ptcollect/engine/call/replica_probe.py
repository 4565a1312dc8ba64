"""Detects diverged replicas, by adding digests of sampled weights to the consistency check of a call."""

from __future__ import annotations

from ptcollect.foundation.leaves.tree import Leaves, sorted_paths
from ptcollect.reducers.replicas import describe_differences, digest_leaves
from ptcollect.stages.comm.context import Context
from ptcollect.stages.stage_internals import Sent


class ReplicaProbe:
    """Compares CPU `samples` of the weights across ranks. `routes` lists the leaves that must match, by mesh dim."""

    def __init__(self, samples: Leaves, routes: Sent) -> None:
        self.samples, self.routes = {path: samples[path] for path in sorted_paths(samples)}, routes
        self.digests = {
            axis: digest_leaves({path: sample for path, sample in self.samples.items() if path in paths})
            for axis, paths in routes.items()
        }
        self.may_differ = True
        """False once the ranks have found equal digests, or that one of them has no probe."""
        self.difference = ""
        """A description of the first leaf that differs."""

    async def find_difference(self, context: Context) -> None:
        """Compare the samples leaf by leaf; all ranks must call this."""
        found = await describe_differences(self.samples, self.routes, context)
        self.difference = next(iter(found.values()), "")
