"""`Rounds`: one member of an elastic run, which averages with the live members or downloads their newer state."""

from __future__ import annotations

import logging
import math
import secrets
import time
from collections.abc import Callable, Collection, Generator, Mapping
from concurrent.futures import Future
from dataclasses import replace
from typing import Any, TypeAlias

from torch import Tensor

from ptcollect.adapters.model.replicas import find_constant_buffers
from ptcollect.adapters.parameters.edit_rounds import EditCosts, build_vote, restart_edited
from ptcollect.elastic import handover
from ptcollect.elastic.crew import Download
from ptcollect.elastic.identity import UNKNOWN_ID, Identity, find_difference
from ptcollect.elastic.island import Island, done, make_empty_round_state
from ptcollect.elastic.outliers import (
    Report,
    exchange_reports,
    is_outlier,
    is_typical,
    limit_trimming,
    sum_squared_update,
)
from ptcollect.engine.call.agreement import canonical_once
from ptcollect.engine.call.caller import Caller
from ptcollect.engine.call.metrics import Meter
from ptcollect.engine.dispatch import run_for_adapter
from ptcollect.engine.distributed.engine import leave, send_control
from ptcollect.engine.distributed.threads import in_thread
from ptcollect.errors import NonFiniteError, PeerLostError, PipelineError, TreeMismatchError
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.finite import all_finite
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Peers, RunOptions
from ptcollect.foundation.state.checkpoint import zero_additive_entries
from ptcollect.foundation.state.formats import drop_owner
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.value import fingerprint
from ptcollect.migrations.edits import migrate_samples
from ptcollect.reducers.replicas import SameEverywhere
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.parameters.buffers import with_buffers
from ptcollect.transforms.parameters.offload import move_to_cpu

Program: TypeAlias = "Generator[Future[Any] | None, Any, None]"

logger = logging.getLogger("ptcollect.elastic")

_MAX_CONTRIBUTORS = 4096
_PROGRESS_SECONDS = 2.0
_WARNING_SECONDS = 60.0
_ANSWER_SECONDS = 300.0
_NO_QUORUM = (
    "the lighthouse is waiting for min_replicas workers or a majority, or a joining worker is still downloading the "
    "state"
)


class Rounds:
    """A member of a run, made by `rounds`: call `step` after each step, save `state`, and `close` it at the end."""

    def __init__(
        self,
        pipeline: Pipeline,
        island: Island,
        every: float,
        *,
        run: str,
        limit: float,
        offload: bool,
        log: Callable[[dict[str, Any]], None],
    ) -> None:
        self._island, self._every, self._limit, self._offload, self._callback = island, every, limit, offload, log
        params, buffers = island.list_contributed_tensors()
        if not offload and any(param.is_mps for param in params.values()):
            raise PipelineError("rounds: a round runs on a second thread, which MPS does not allow; pass offload=True")
        self._copied = island.find_copied(buffers)
        self._pipeline = with_buffers(pipeline, buffers, self._copied)
        self._identity = Identity(
            name=run,
            pipeline=fingerprint(canonical_once(pipeline)).hex(),
            model=fingerprint(repr(island.describe_model())).hex(),
            parts=island.parts,
        )
        self._buffers: Mapping[str, Tensor] = self._snapshot(buffers)
        self._state: State
        if params:
            self._state = drop_owner(pipeline.init(move_to_cpu(params) if offload else params))
        else:
            self._state = make_empty_round_state(0)
        self._edits = island.watch_edits()
        self._costs = EditCosts(Meter())
        self._member = secrets.randbits(48)
        self._contributors: dict[str, int] = {}  # member -> its last round
        self._weight, self._steps = 0.0, 0  # of the local work that is in no round yet
        self._baseline = (0.0, 0.0)  # norm and steps of the last typical update
        self._progress_due = 0.0
        self._in_doubt = False  # whether other members may have committed a round that this process has not
        self._failures = 0
        self._last_round: float | None = None  # when the last good round ended
        self._created = time.monotonic()
        self._failed_attempts, self._warning_due = 0, 0.0  # since that round
        self._longest = 0.0  # seconds of the longest step since the last quorum request
        self._next = 0.0  # when to request the next quorum
        self._answer_due = math.inf
        self._program = self._take_part()
        self._under_way: Future[Any] | None = None  # what the program waits for
        self._question: Future[Any] | None = None
        self._me = ""  # this process's name among its peers
        # Why there is no round yet; not the error itself, which would keep copies of the parameters alive.
        self._hindrance = (
            "the lighthouse has not formed a quorum; it waits for min_replicas workers, and for workers that are still "
            "in a round. Start more workers, or raise patience= if rounds take this long"
        )

    def _start(self, state: State | None, *, new: bool, patience: float) -> None:
        try:
            new = self._island.share(new)
            if state is not None:
                self._resume(dict(state))
            elif new:
                self._identity = replace(self._identity, origin=self._island.describe_origin())
            else:
                self._state["step"] = -1  # until it has a state from the others
            self._join(patience)
        except BaseException:  # leave the run, or the other members would keep waiting for this process
            self.close()
            raise
        self._stepped = time.monotonic()  # the wait to join does not count as step time

    def _resume(self, saved: State) -> None:
        """Resume from a checkpoint. Local steps since its last round are kept if the module has the saved weights."""
        run = saved.pop("run", {"id": UNKNOWN_ID, "name": "", "contributors": {}})
        work = saved.pop("local", None)
        name = self._identity.name or run["name"]
        if run["name"] not in ("", name):
            raise PipelineError(
                f"rounds(run={name!r}): the state belongs to run {run['name']!r}; load a checkpoint of this run, or "
                "omit run="
            )
        place, origin = saved.pop("made at", ""), run.get("origin", "")  # format 6
        self._identity = replace(self._identity, id=run["id"], name=name, place=place, trained=True, origin=origin)
        self._contributors = run["contributors"]
        averaged = saved.pop("buffers", {})
        self._buffers = {name: averaged.get(name, buffer) for name, buffer in self._buffers.items()}
        params, buffers = self._island.list_contributed_tensors()
        if params:
            handover.check_saved_shapes(self._pipeline.checked_state(saved)["diloco"]["anchor"], params)
            self._state = handover.match_state_devices(saved, self._state)
        else:
            self._state = make_empty_round_state(saved["step"])
        start, edits = {**self._buffers, **self._anchor}, None
        if work is not None:
            self._member, checksums = work["member"], work["checksums"]
            gain = handover.measure_distance(self._anchor, checksums) - handover.measure_distance(params, checksums)
            if self._island.sum(gain) > 0:
                start = {**params, **buffers}
                self._weight, self._steps = work["weight"], work["steps"]
                edits = migrate_samples(work["edits"]) if "edits" in work else None  # since format 8
            elif work["steps"]:
                logger.warning(
                    "rounds: resuming without the %d local steps after round %d; to keep them, save the model with "
                    "rounds.state and load it before pc.rounds(...)",
                    work["steps"],
                    saved["step"],
                )
        self._island.move(start, None)
        self._edits.restart(edits)

    def _snapshot(self, leaves: Leaves) -> Leaves:
        return move_to_cpu(leaves, copy=True) if self._offload else {name: x.clone() for name, x in leaves.items()}

    def _log(self, event: dict[str, Any], level: int = logging.INFO) -> None:
        logger.log(level, "rounds: %s", event)
        self._callback(event)

    def _log_failure(self, event: dict[str, Any]) -> None:
        """Log a failed attempt to take part in an averaging round.

        After two or more consecutive failures, also issue a warning, at most once a minute.
        """
        self._failed_attempts += 1
        now = time.monotonic()
        if self._failed_attempts > 1 and now >= self._warning_due:
            self._warning_due = now + _WARNING_SECONDS
            self._warn(f"{self._failed_attempts} attempts in a row have failed", event["error"])
        self._log(event)

    def _warn(self, problem: str, cause: str) -> None:
        logger.warning(
            "rounds: %s, so this worker has not synchronized in the %.0f s since %s; the last cause: %s",
            problem,
            time.monotonic() - (self._last_round or self._created),
            "its last successful round" if self._last_round else "it started",
            cause,
        )

    @property
    def _anchor(self) -> Mapping[str, Tensor]:
        """The parameters after the newest round."""
        anchor: Mapping[str, Tensor] = self._state["diloco"]["anchor"]
        return anchor

    @property
    def state(self) -> State:
        """The state after this member's last round, to save with the model. Reading it checksums the weights."""
        identity = self._identity
        run = {"id": identity.id, "name": identity.name, "origin": identity.origin, "contributors": self._contributors}
        checksums = handover.compute_checksums(self._island.list_parameters(self._anchor))
        work = {"member": self._member, "weight": float(self._weight), "steps": self._steps, "checksums": checksums}
        work["edits"] = self._edits.describe()
        return {**self._state, "buffers": self._buffers, "made at": identity.place, "run": run, "local": work}

    def close(self) -> None:
        """Leave the run. The other members stop waiting for this process, which may continue to train alone."""
        self._next = math.inf
        self._edits.stop()
        self._island.close()
        if self._under_way is self._question:
            self._under_way = None
        # Others need this process to the end of a round.
        (self._under_way or done(None)).add_done_callback(lambda _: leave(self._me))

    def step(self, weight: float = 1.0) -> None:
        """Record an optimizer step, and start or complete a round if one is due.

        Args:
            weight: the step's weight in the average, such as its token count; summed over an island's ranks.

        Raises:
            NonFiniteError: the parameters contain NaN or Inf. The other members continue without this process.
            PeerLostError: another rank of this island has exited.
        """
        self._weight, self._steps = self._weight + weight, self._steps + 1
        self._edits.note_call()
        now = time.monotonic()
        self._longest = max(self._longest, now - self._stepped)
        self._stepped = now
        try:
            self._advance()
        except Exception:  # as in `_start`
            self.close()
            raise

    def _join(self, patience: float) -> None:
        """Block until this process has completed a round, or downloaded the state from another member."""
        deadline = time.monotonic() + self._every + patience
        initial_state = self._state
        idle, longest = time.monotonic(), 0.0  # a round or download that fails late deserves another attempt
        while self._state is initial_state:
            if self._under_way not in (None, self._question):
                longest = max(longest, time.monotonic() - idle)
            else:
                idle = time.monotonic()
                late_ranks = self._island.sum(idle > deadline + longest)
                if late_ranks:
                    raise TimeoutError(
                        f"rounds: could not start or join a run within {self._every + patience:g} s: {self._hindrance}"
                    )
            if self._under_way is None:
                self._next = 0.0
            self._advance()
            time.sleep(0.02)

    def _advance(self) -> None:
        """Resume the generator that runs the rounds, if its awaited future is done or the next round is due.

        The condition must hold on all ranks of the replica group.
        """
        awaited = self._under_way
        if isinstance(awaited, Download) and awaited.progress[1] and time.monotonic() >= self._progress_due:
            self._progress_due = time.monotonic() + _PROGRESS_SECONDS
            self._log({"event": "downloading", "bytes": awaited.progress[0], "total": awaited.progress[1]})
        if awaited is not None and awaited is self._question and time.monotonic() >= self._answer_due:
            self._answer_due = time.monotonic() + _ANSWER_SECONDS
            self._warn("no quorum has formed", _NO_QUORUM)
        is_ready = (time.monotonic() >= self._next) if awaited is None else awaited.done()
        if self._island.poll_all_ready(is_ready):
            self._under_way = None  # also if the program ends with an error
            self._under_way = self._program.send(None if awaited is None else self._island.outcome(awaited))

    def _take_part(self) -> Program:
        """Run the main loop of rounds. Yield each future to wait for, or None to wait until the next round is due."""
        while True:
            made_at = self._identity.encode()
            self._question = self._island.ask(self._state["step"], made_at, self._failures, self._longest)
            self._longest = 0.0
            self._answer_due = time.monotonic() + self._every + _ANSWER_SECONDS
            answer = yield self._question
            self._next = time.monotonic() + self._every
            try:
                gathering = answer.result()
            except PipelineError:  # refused
                raise
            except Exception as error:  # the membership service is temporarily unreachable, so keep training
                self._hindrance = repr(error)
                self._log_failure({"event": "nobody tells who is there", "error": str(error)})
            else:
                peers, newest, source = self._island.share_gathering(gathering)
                if peers is not None:
                    yield from self._round(peers)
                elif newest >= 0:  # the members run the next round now, and this process joins the one after it
                    yield from self._catch_up(source, newest + 1)
                else:
                    self._hindrance = (
                        "no worker has a state to start from; pass new=True on the workers of a new run, or state= "
                        "from a checkpoint"
                    )
            yield None

    def _round(self, peers: Peers) -> Program:
        """Run one round, which averages the current parameters with `peers`."""
        began, self._me = time.monotonic(), peers.me
        params, buffers = self._island.list_contributed_tensors()
        bad_name = next((name for name, p in params.items() if not all_finite(local(p))), None)
        if self._island.sum(bad_name is not None):
            raise NonFiniteError(
                f"rounds: {'a parameter of another rank' if bad_name is None else repr(bad_name)} is not finite after "
                f"{self._state['step']} rounds, so this process is leaving the run; restart it without new=True to "
                "resume from the other workers' parameters"
            )
        sent = self._snapshot({**params, **self._restore_nan_buffers(buffers)})
        own, steps = self._weight, self._steps
        self._costs.warn_if_dominant()
        edited = self._edits.begin_round()
        trained = {name: anchor for name, anchor in self._anchor.items() if name not in edited}
        weight = self._island.sum(own)
        norm = math.sqrt(self._island.sum(sum_squared_update(sent, trained)))
        fields = [self._member, time.time(), self._limit, norm, steps, *self._baseline, self._island.sum(len(edited))]
        report = Report(*self._island.share(fields))
        event = {"round": self._state["step"] + 1, "peers": len(peers.names), "weight": weight}
        call: Future[Any] = done(([], {}, make_empty_round_state(event["round"])))
        if sent:
            group = replace(peers, store=f"{peers.store}/{self._island.rank}")  # the ranks that hold this shard
            call = in_thread(lambda: self._average(sent, edited, weight, report, group), "ptcollect round")
            self._island.watch_round(call)
        call = yield call
        try:
            reports, new, state = call.result()
        except (PeerLostError, TreeMismatchError, NonFiniteError) as error:
            # Nothing has changed, so the next round includes these updates. It starts on schedule, not at once, because
            # other members may have committed this round and will not request a quorum earlier.
            self._failures, self._hindrance = self._failures + 1, repr(error)
            self._in_doubt = self._island.sum(self._in_doubt) > 0
            if isinstance(error, TreeMismatchError) and self._state["step"] == 0:
                raise  # the processes that start this run have different initial parameters
            self._log_failure({"event": "failed", **event, "seconds": time.monotonic() - began, "error": str(error)})
            return
        # The state's owner rank is meaningless when the membership changes.
        self._state = drop_owner(state)
        reports = [Report(*row) for row in self._island.share(reports)]
        index = peers.names.index(peers.me)
        # Members may reach the store at different addresses.
        self._record_round(reports, f"{peers.names[0]}/{peers.store.partition('/')[2]}")
        self._last_round, self._failed_attempts = time.monotonic(), 0
        outliers = [i for i in range(len(reports)) if is_outlier(reports, i)]
        if index in outliers:  # the steps since the snapshot started from bad weights too
            own, steps = self._weight, self._steps
            event |= {"weight": 0.0, "dropped": self._island.sum(own)}
        elif is_typical(reports, index):
            self._baseline = norm, steps
        self._weight, self._steps = self._weight - own, self._steps - steps
        self._in_doubt = False
        self._edits.end_round()
        self._move(new, None if index in outliers else sent)
        if new:
            self._buffers = {name: new[name] for name in self._buffers}
            self._serve()
        for i in outliers:
            about = {"member": peers.names[i], "reset": i == index, "norm": reports[i].norm}
            self._log({"event": "left out", "round": event["round"], **about}, logging.WARNING)
        self._log({"event": "round", **event, "seconds": time.monotonic() - began})

    def _move(self, new: Mapping[str, Tensor], old: Mapping[str, Tensor] | None) -> None:
        """Call `Island.move`. A parameter that has been edited since `old` stays as it is, for the next round."""
        if old is None:
            self._island.move(new, None)
            self._edits.restart()
            return
        edited = self._edits.list_edited()
        with self._edits.edits.ignore_writes():
            self._island.move(new, {**old, **{name: new[name] for name in edited}})

    def _average(
        self, sent: Leaves, edited: Collection[str], weight: float, report: Report, group: Peers
    ) -> tuple[list[Report], Any, State]:
        """Perform the communication of a round, in the background; an outlier takes part with an update of zero."""
        reports = exchange_reports(report, group)
        weight = max(weight, 1e-9)  # if no member has trained yet, all have equal weight
        if is_outlier(reports, group.names.index(group.me)):
            weight, edited = 0.0, ()
            last = {**self._buffers, **self._anchor}
            for name, leaf in sent.items():
                local(leaf).copy_(local(last[name]))
        pipeline = limit_trimming(self._pipeline, len(reports))
        weighted = all(reducer.result == "mean" for reducer in pipeline.reducers())
        options: RunOptions = {"group": group, "weight": weight if weighted else None}
        state = self._state
        if any(each.has_edits for each in reports):  # the reports spare most rounds the vote
            params = {name: sent[name] for name in self._anchor}
            vote = build_vote("rounds", pipeline, params, group, lambda: edited)
            flags = set(send_control(vote, {"group": group}).flags)
            means = {name: x.clone() for name, x in params.items() if name in flags}  # the round's move is from `sent`
            values = sent | means
            state = restart_edited(
                pipeline, means, state, lambda rest, _: drop_owner(pipeline.init(values, rest)), options, self._costs
            )
            sent = values
        buffers = {name: sent[name] for name in self._buffers}
        constants = find_constant_buffers("rounds", pipeline, buffers, self._copied, group)
        tree = {name: leaf for name, leaf in sent.items() if name not in constants}
        outcome = run_for_adapter(pipeline, tree, state, options, Caller(meter=self._costs.meter))
        self._confirm_result(outcome.tree, group)
        return reports, sent | outcome.tree, outcome.state

    def _record_round(self, reports: list[Report], place: str) -> None:
        moved = any(each.norm or each.has_edits for each in reports)
        self._identity = self._identity.advance(place, reports[0].time, moved=moved)
        rounds = self._contributors | {str(int(each.member)): self._state["step"] for each in reports}
        oldest_first = sorted(rounds.items(), key=lambda entry: entry[1])
        self._contributors = dict(oldest_first[-_MAX_CONTRIBUTORS:])

    def _serve(self) -> None:
        state = handover.drop_residuals(self._state, self._pipeline.by_state_key)
        about = {"made at": self._identity.encode(), "model": self._island.describe_model()}
        self._island.serve({"state": state, "buffers": self._buffers, "contributors": self._contributors, **about})

    def _restore_nan_buffers(self, buffers: Leaves) -> Leaves:
        """Return `buffers`, or the buffers of the last round if a bad batch has introduced NaN.

        All buffers are replaced together, because a batch that causes NaN in one buffer can leave Inf in another. Inf
        without NaN is accepted, because masks legitimately contain Inf.
        """
        last = {name: self._buffers[name].to(buffer) for name, buffer in buffers.items()}
        has_new_nan = any(bool((buffer.isnan() & ~last[name].isnan()).any()) for name, buffer in buffers.items())
        return last if has_new_nan else buffers

    def _confirm_result(self, new: Leaves, group: Peers) -> None:
        """Check that the result of a round is finite, and equal on all members."""
        self._in_doubt = True  # from here on, some members may commit this round while others fail
        SameEverywhere().update(new, None, group=group)
        if not all(all_finite(local(new[name])) for name in self._anchor):
            raise NonFiniteError("the round produced parameters that are not finite (NaN or Inf)")

    def _catch_up(self, source: str, rounds: int) -> Program:
        """Download the state after `rounds` rounds from the member at `source`, and adopt it."""
        began, before = time.monotonic(), self._anchor
        self._progress_due = began + _PROGRESS_SECONDS
        payload = yield self._island.fetch(source, rounds)
        try:
            newest = self._island.finish_fetch(payload)
        except OSError as error:  # the source has left too
            self._hindrance = repr(error)
            self._log_failure({"event": "no state", "error": str(error)})
            return
        running = Identity.decode(newest["made at"])
        conflict = find_difference(self._island.describe_model(), newest["model"])
        if not conflict:
            conflict = self._identity.find_conflict(running)
        if conflict:
            raise PipelineError(f"rounds: this process cannot join the run: {conflict}")
        # Local work and residuals are kept, unless a round that this process did not commit has included them.
        counted = newest["contributors"].get(str(self._member), -1) > self._state["step"]
        is_lost_here = counted or self._in_doubt or self._state["step"] < 0
        lost = self._island.sum(is_lost_here) > 0
        state = handover.match_state_devices(newest["state"], self._state)
        keepers = self._pipeline.by_state_key
        if before:
            state = handover.restore_residuals(
                state, zero_additive_entries(self._state, keepers) if lost else self._state, keepers
            )
        self._state, self._identity = state, running
        self._buffers, self._contributors = newest["buffers"], newest["contributors"]
        self._move({**self._anchor, **self._buffers}, None if lost else before)
        dropped, self._in_doubt = 0.0, False
        if lost:
            dropped, self._weight, self._steps = self._weight, 0.0, 0
        event = {"event": "joined", "round": self._state["step"], "dropped": dropped}
        self._log({**event, "seconds": time.monotonic() - began})
