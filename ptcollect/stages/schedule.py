"""`Schedule`: the steps at which a stage with local steps communicates."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from ptcollect.foundation.value import whole_number

_SEARCHED_STEPS = 100_000
_MOST_FRAGMENTS = 4096  # a fragment holds whole leaves, and a plan simulates each one


@dataclass(frozen=True)
class Schedule:
    """Describes the steps at which a transform with local steps, such as local SGD, communicates.

    Declare it as `Transform.round_schedule`. The transform's `quiet` method is derived from the schedule, and `attach`
    and `plan` read the number of steps per round from it. In a step that neither sends nor applies an update, the
    transform must return its tree and state unchanged, because `attach` and the other handles skip the call.

    Raises:
        ValueError: a number is out of range.

    >>> import ptcollect as pc
    >>> [step for step in range(9) if not pc.Schedule(every=3).is_quiet(step)]
    [2, 5, 8]
    """

    every: int
    """The number of steps in a round. The first round is at step ``every - 1``."""
    fragments: int = 1
    """The number of parts of the tree, which are sent at even intervals within a round."""
    delay: int = 0
    """The number of steps between sending a fragment and applying it."""
    dense: int = 0
    """The number of initial steps that are each a round."""

    def __post_init__(self) -> None:
        check_rounds("Schedule", self.every, self.fragments, self.delay)
        whole_number("Schedule(dense=...)", self.dense, least=0)

    def find_sent_fragment(self, step: int) -> int | None:
        """Return the index of the model fragment that is sent at `step`, or None if nothing is sent."""
        if step < self.dense:
            return 0
        # A fragment is sent ``fragment * every // fragments`` steps before the end of a round.
        lead = (self.dense - step - 1) % self.every
        fragment = -(-lead * self.fragments // self.every)
        return fragment if fragment * self.every // self.fragments == lead else None

    def find_applied_fragment(self, step: int) -> int | None:
        """Return the index of the model fragment whose averaged update is applied at `step`, or None."""
        return self.find_sent_fragment(step - self.delay) if step >= self.delay else None

    def is_quiet(self, step: int) -> bool:
        """Return whether no rank waits for another at `step`."""
        return self.find_applied_fragment(step) is None

    def is_idle(self, step: int) -> bool:
        """Return whether nothing is sent or applied at `step`."""
        return self.is_quiet(step) and self.find_sent_fragment(step) is None

    def count_rounds(self, step: int) -> int:
        """Return how many rounds have ended before `step`."""
        return min(step, self.dense) + max(step - self.dense, 0) // self.every


def check_rounds(caller: str, every: int, fragments: int, delay: int) -> None:
    """Raise a ValueError unless the `fragments` and their `delay` fit into rounds of `every` steps."""
    whole_number(f"{caller}(every)", every)
    whole_number(f"{caller}(fragments=...)", fragments)
    whole_number(f"{caller}(delay=...)", delay, least=0)
    if fragments > every:
        raise ValueError(f"{caller}(fragments=...): expected at most every={every}, got {fragments}")
    if fragments > _MOST_FRAGMENTS:
        raise ValueError(f"{caller}(fragments=...): expected at most {_MOST_FRAGMENTS}, got {fragments}")
    if delay >= every:
        raise ValueError(f"{caller}(delay=...): expected less than every={every} steps, got {delay}")


def measure_period(is_quiet: Callable[[int], bool]) -> int:
    """Infer a stage's communication interval, in steps; ``is_quiet(step)`` is True for steps that send nothing.

    The result is the third interval of more than one step, because a warm-up may change the length of the first ones.
    """
    rounds = itertools.filterfalse(is_quiet, range(_SEARCHED_STEPS))
    lengths = (step - previous for previous, step in itertools.pairwise(itertools.chain([-1], rounds)))
    found = [1]
    with suppress(LookupError):  # `is_quiet` may know only the steps of one run
        found.extend(itertools.islice((length for length in lengths if length > 1), 3))
    return found[-1]
