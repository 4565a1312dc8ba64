"""The base class of adapters that own their pipeline's state."""

from __future__ import annotations

from typing import Any

from ptcollect.adapters.checkpoint import Checkpointed
from ptcollect.options import Options
from ptcollect.stages.pipeline import Pipeline
from ptcollect.step.metrics import Meter


class Handle(Checkpointed):
    """A pipeline bound to a model, with its state, its options and its own counters."""

    def __init__(self, pipeline: Pipeline, options: dict[str, Any]) -> None:
        Options.read(options)
        self.pipeline = pipeline
        self._meter = Meter()
        self._options = {**options, "meter": self._meter}

    def metrics(self) -> dict[str, float]:
        """Return this handle's totals on this rank since it was created, with the keys of `ptcollect.metrics`.

        Reading resets nothing and needs no communication.
        """
        return self._meter.read(self.state)

    def reset(self) -> None:
        """Start again from a fresh state, for the parameters as they are now."""
        self.state = self._init_state() if self._like else {}
