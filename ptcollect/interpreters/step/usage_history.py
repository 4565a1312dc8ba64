"""Chooses how a call during backward guesses the used leaves. A wrong guess sends the whole tree a second time.

It depends only on what all ranks know, and decides when gradients are sent, never what the result is.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass

_TRUST = 32  # right guesses in a row that make up for a wrong one; so at most about 3 % of the calls are repeated
_PATIENCE = 256  # calls without a change, after which predictions are no longer worth their exchange


class Guess(enum.Enum):
    """The leaves with which a call starts."""

    PREVIOUS = enum.auto()
    """Those that the previous call has used."""
    PREDICTED = enum.auto()
    """Those that the ranks have predicted from autograd's graph."""
    NONE = enum.auto()
    """It waits for the end of backward."""


@dataclass
class UsageHistory:
    """How many calls ago the used leaves last changed, and a prediction last failed."""

    is_first: bool = True
    since_change: float = math.inf
    since_miss: float = math.inf

    @property
    def is_changing(self) -> bool:
        """Whether the ranks should predict the used leaves."""
        return self.since_change < _PATIENCE

    def choose_guess(self) -> Guess:
        """Return the guess for a call that has predictions."""
        if self.since_miss >= _TRUST:
            return Guess.PREDICTED
        return Guess.PREVIOUS if self.since_change >= _TRUST else Guess.NONE

    def record(self, *, has_changed: bool, has_missed: bool) -> None:
        """Count a call. The first expects all leaves, so a parameter that is never used is no change."""
        self.since_change = 0 if has_changed and not self.is_first else self.since_change + 1
        self.since_miss = 0 if has_missed else self.since_miss + 1
        self.is_first = False
