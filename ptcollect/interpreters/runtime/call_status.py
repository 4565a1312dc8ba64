"""`CallStatus`: the status of a communicator's current call, shared between its components and threads."""

from __future__ import annotations

import dataclasses

from ptcollect.errors import PipelineError
from ptcollect.interpreters.step.meter import Meter


@dataclasses.dataclass
class CallStatus:
    """The status of a communicator's current call. Only the communicator modifies it."""

    number: int = 0
    """How many calls have begun."""
    caller: str = ""
    """The adapter or function that made the call, for error messages."""
    meter: Meter | None = None
    is_vote: bool = False
    """Whether the call is a vote, which fails if the previous call has failed."""
    through_host: bool = False
    """Whether the call stays off stream-ordered backends."""
    end_reason: str = ""
    """Why no more calls are accepted; empty while they are."""

    def refuse_if_ended(self) -> None:
        """Raise a PipelineError if the communicator has ended."""
        if self.end_reason:
            raise PipelineError(f"this rank can no longer run pipelines on this group: {self.end_reason}")
