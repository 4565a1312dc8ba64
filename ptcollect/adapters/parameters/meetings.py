"""`Meetings`: the rendezvous of ranks that take local steps, which postpones a round if a peer is absent.

See `Gate` for the protocol.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from time import monotonic
from typing import Any

from ptcollect.adapters.checks.ignored_weights import ignores_weights
from ptcollect.adapters.parameters.edit_rounds import EditRounds
from ptcollect.adapters.parameters.step_counter import PassCounter
from ptcollect.adapters.parameters.weights import WeightSync
from ptcollect.engine.distributed.board import Board
from ptcollect.engine.distributed.control import find_flags
from ptcollect.engine.distributed.gate import Gate, Obstacle, Progress, create_gate
from ptcollect.errors import CallMismatchError, PipelineError, PtcollectError
from ptcollect.foundation.torch_internals import count_collectives
from ptcollect.transforms.parameters.local_steps import find_send_step, sends_in_background

_LEAST_PATIENCE = 16  # steps by which even a short round may be postponed
_UNEQUAL_STEPS = (
    "Under attach, the ranks must take about the same number of optimizer steps, and call finish() or state_dict() "
    "together; pad or drop the last batches, and decide on early stopping from an averaged metric"
)


@contextmanager
def explain_mismatch() -> Iterator[None]:
    """Re-raise a `CallMismatchError` with advice about ranks that take unequal numbers of steps under `attach`."""
    try:
        yield
    except CallMismatchError as error:
        raise CallMismatchError(f"{error}. {_UNEQUAL_STEPS}") from None


class Meetings:
    """Waits for the peers before a synchronization round, and postpones the round if one of them cannot join.

    All ranks must create it together.
    """

    def __init__(
        self, weights: WeightSync, passes: PassCounter, edits: EditRounds, check: str, warn: Callable[[str, str], None]
    ) -> None:
        self._edits = edits
        self._weights, self._pipeline, self._passes, self._warn = weights, weights.pipeline, passes, warn
        read_progress = partial(_read_progress, weakref.ref(passes))
        gate = create_gate(weights.run_options["group"], weights.list_replica_groups(), read_progress)
        self._find_gate: Callable[[], Gate | None] = weakref.ref(gate) if gate else lambda: None  # it holds the group
        self.announce_end: Callable[[], None] = gate.announce_end if gate else lambda: None
        self._waits_for_all = check == "every_step" or all(each.consensus for each in self._pipeline.reducers())
        self._compares_calls = check == "every_step" and not self._pipeline.prefetches
        self._collectives = 0
        self._rounds_by_step: dict[int, int] = {}
        """The gate's number of each delayed round in flight, by the step that sent it."""
        self.postponed = 0
        """The steps that this rank has taken since its next round was due."""
        self._is_due = False  # whether `finish` runs that round; a checkpoint does not record it

    def stop(self) -> None:
        """Stop taking part in the rendezvous with the other ranks."""
        if gate := self._find_gate():
            gate.close()
        self.announce_end = lambda: None

    def restart(self) -> None:
        """Clear the record of postponed and in-flight synchronization rounds."""
        self._rounds_by_step, self.postponed, self._is_due = {}, 0, False

    def has_event(self, step: int) -> bool:
        """Return whether the pipeline communicates or applies a round's result at `step`."""
        return not self._pipeline.quiet(step) or sends_in_background(self._pipeline, step)

    def wait_for_step(self, step: int, *, needs_all: bool) -> bool:
        """Wait for the peers that this rank communicates with at `step`, or for all ranks if `needs_all` is set.

        Return False if the step is postponed until this rank's next optimizer step.
        """
        gate, start_time = self._find_gate(), monotonic()
        obstacle = None if gate is None else self._wait(gate, step, needs_all=needs_all)
        self._weights.record_wait(monotonic() - start_time)
        self._is_due = obstacle is not None
        if gate is None or obstacle is None:
            self.postponed = 0
            return True
        if obstacle.is_urgent:
            raise CallMismatchError(
                f"another rank has been interrupted, and waits in {obstacle.name} instead of joining this "
                "synchronization round; check that rank's log"
            )
        if not obstacle.is_proven:
            self._warn(
                "timing",
                "a round is postponed, because a rank that skipped optimizer.step() or discarded its gradients has not "
                "reached it for several seconds, and waiting longer could deadlock. This rank tries again at its next "
                "step, so the result depends on timing. To skip a batch reproducibly, call optimizer.zero_grad() and "
                "then optimizer.step()",
            )
        self.postponed += 1
        if self.postponed <= max(self._pipeline.period, _LEAST_PATIENCE):
            return False
        if obstacle.is_call:  # the round fails on all ranks, and says why
            gate.abandon()
            self.postponed = 0
            return True
        self._warn(
            "postponed",
            f"a round has been postponed by {self.postponed} steps, because another rank is in {obstacle.name} "
            "instead of optimizer.step(). No rank is synchronized until that rank steps again; if it has no batch to "
            "train on, call optimizer.zero_grad() and optimizer.step() there",
        )
        return False

    def _wait(self, gate: Gate, step: int, *, needs_all: bool) -> Obstacle | None:
        if needs_all or (self._pipeline.prefetches and self._weights.exchanges_on_arrival(step)):
            return self._meet(gate)
        if self._pipeline.prefetches:  # a round needs only that the peers have sent, some steps ago
            number = self._rounds_by_step.get(find_send_step(self._pipeline, step))
            obstacle = None if number is None else gate.wait_for_round(number)
            if obstacle is not None:
                return obstacle
            return self._meet(gate) if self._edits.read_announced(step) else None  # their mean blocks
        if not self._waits_for_all:  # gossip waits for its neighbors alone, unless the loop has collectives anyway
            earlier, self._collectives = self._collectives, count_collectives(self._weights.peers)
            if earlier == self._collectives and not self.postponed:
                gate.commit_to_round()
                return None
        return self._meet(gate)

    def _meet(self, gate: Gate) -> Obstacle | None:
        if (obstacle := gate.meet_for_round()) is None:
            self._passes.restart()  # all ranks are at one step, so earlier drops no longer matter
        return obstacle

    def share_note(self, step: int, note: Any) -> Callable[[], list[Any]] | None:
        """Call `Gate.share_note`; return None if the ranks do not all meet before `step`."""
        gate = self._find_gate()
        all_meet = self._weights.exchanges_on_arrival(step) if self._pipeline.prefetches else self._waits_for_all
        return gate.share_note(note) if gate and all_meet else None

    def open_board(self) -> Board | None:
        """Call `Gate.open_board`; return None if the ranks share no store."""
        gate = self._find_gate()
        return None if gate is None else gate.open_board()

    def refuse_lost_rounds(self, owner: str, optimizers: Iterable[Any]) -> None:
        """Raise in place of the round for which the ranks have just met, if one of `optimizers` ignores the weights."""
        optimizer = next(filter(ignores_weights, optimizers), None)
        if optimizer is None:
            return
        reason = (
            f"{owner}: {type(optimizer).__name__} computes the weights from its state alone, so its next step undoes "
            "every round; name the key of that state in optimizer_state=, or use a gradient pipeline"
        )
        if self._compares_calls:  # the peers' round then fails too, with an error that quotes this call
            with suppress(PtcollectError):
                find_flags(reason, {}, self._weights.run_options["group"])
        raise PipelineError(reason)

    def announce_step(self, step: int) -> None:
        """Notify the peers if the upcoming `step` starts a round that is sent in the background and applied later."""
        if self._pipeline.prefetches and (gate := self._find_gate()):
            self._rounds_by_step.pop(find_send_step(self._pipeline, step), None)
            is_repeated = step in self._rounds_by_step  # after an error
            if sends_in_background(self._pipeline, step) and not is_repeated:
                self._rounds_by_step[step] = gate.commit_to_round()

    def find_last_step(self, *, includes_due: bool) -> int:
        """Wait for all ranks, and return the largest of their step counts.

        If `includes_due` is set, a postponed synchronization round counts as one more step.
        """
        steps = self._weights.steps
        if includes_due:
            steps += int(self._is_due)
            self.postponed, self._is_due = 0, False
        is_interrupted = isinstance(sys.exc_info()[1], (KeyboardInterrupt, SystemExit))
        gate = self._find_gate()
        return steps if gate is None else gate.meet_for_call(steps, is_urgent=is_interrupted)


def _read_progress(reference: weakref.ref[PassCounter]) -> Progress | None:
    passes = reference()
    return None if passes is None else passes.read_progress()
