"""`CallStatus`: the current call of a communicator, as its parts and threads see it."""

from __future__ import annotations

import dataclasses

from ptcollect.errors import PipelineError
from ptcollect.interpreters.step.metrics import Meter


@dataclasses.dataclass
class CallStatus:
    """Only the communicator writes it."""

    number: int = 0
    """How many calls have begun."""
    meter: Meter | None = None
    is_vote: bool = False
    """Whether the call fails if the previous one has."""
    through_host: bool = False
    """Whether the call stays off stream-ordered backends."""
    end_reason: str = ""
    """Why no more calls are accepted; empty while they are."""

    def refuse_if_ended(self) -> None:
        """Raise a PipelineError if the communicator has ended."""
        if self.end_reason:
            raise PipelineError(f"no more calls on this group: {self.end_reason}")
