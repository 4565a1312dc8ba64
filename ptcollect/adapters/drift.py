"""`DriftCheck`: notices replicas that drift apart although their gradients are averaged."""

from __future__ import annotations

import torch
from torch import Tensor

from ptcollect.adapters.model.layout import find_routes
from ptcollect.errors import warn_caller
from ptcollect.leaves.dtensors import local
from ptcollect.leaves.tree import Leaves
from ptcollect.options import Group
from ptcollect.stages.pipeline import Pipeline
from ptcollect.step.replica_probe import ReplicaProbe

_SAMPLE = 1024  # elements of each parameter
# Intervals are odd, for two models that take turns.
_FIRST_STEP, _FIRST_INTERVAL, _LONGEST_INTERVAL = 8, 9, 127


class DriftCheck:
    """Has samples of the weights compared in steps 8, 17, 36, 75, 154 and then every 127, and warns once."""

    def __init__(self, *, is_enabled: bool = True) -> None:
        self.is_enabled = is_enabled
        self._steps, self._next_step, self._interval = 0, _FIRST_STEP, _FIRST_INTERVAL

    def count_step(self) -> None:
        """Begin the next step."""
        if self._steps == self._next_step:
            self._next_step += self._interval
            self._interval = min(2 * self._interval + 1, _LONGEST_INTERVAL)
        self._steps += 1

    @property
    def is_due(self) -> bool:
        """Whether this step compares the replicas."""
        return self.is_enabled and self._steps == self._next_step

    def make_probe(self, pipeline: Pipeline, params: Leaves, group: Group | None) -> ReplicaProbe | None:
        """Return the option ``probe`` for this step's call: None, unless a comparison is due."""
        if not (self.is_due and pipeline.communicates and all(each.consensus for each in pipeline.reducers())):
            return None
        return ReplicaProbe({name: _sample(p) for name, p in params.items()}, find_routes(pipeline, params, group))

    def report(self, probe: ReplicaProbe | None) -> None:
        """Warn if the call with `probe` has found a difference."""
        if probe is not None and probe.difference and self.is_enabled:
            self.is_enabled = False
            warn_caller(
                f"ptcollect: after {self._steps} steps with equal gradients, {probe.difference}. Something updates the "
                "parameters from local data, such as a scheduler that follows this rank's loss, a gradient that is "
                "changed after backward, an optimizer that steps during backward or computes its own gradients "
                "(Opacus), or Embedding(max_norm=); average such inputs, and step on .grad after it is synchronized",
                RuntimeWarning,
            )


def _sample(param: Tensor) -> Tensor:
    data = local(param).detach()
    stride = data.numel() // _SAMPLE | 1  # odd, to reach all columns of a matrix
    return data.reshape(-1)[::stride].clone(memory_format=torch.contiguous_format)
