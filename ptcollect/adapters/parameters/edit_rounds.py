"""What a round does with edits: a parameter that any rank has edited gets the plain mean, and a fresh state.

`build_vote` tells the ranks which parameters those are, and `restart_edited` handles them. `attach` and `sync_params`
call both through `EditRounds`, and `pc.rounds` calls them directly, because it has no fixed schedule.

For a delayed round, the vote is sent in the background along with the fragment, so it covers the edits up to that step.
A rank keeps a later edit when the fragment arrives, and the next vote covers it.

Gossip without ``check="every_step"`` waits only for neighbors, so it has no vote. A rank then restarts the outer state
of its own edits. That keeps them out of the sum of the ranks' pseudo-gradients, so gossip tends to the plain mean.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from itertools import compress
from typing import TypeAlias

import torch

from ptcollect.adapters.checks.samples import WHOLE_SIZE, Sample
from ptcollect.adapters.model.layout import find_routes
from ptcollect.adapters.model.replicas import BeforeWrite, average_replicas, write_tensors
from ptcollect.adapters.parameters.edits import Edits
from ptcollect.engine.call.control import Control, Reply
from ptcollect.engine.call.metrics import Meter, process_meter
from ptcollect.engine.distributed.engine import prefetch_control, release_prefetched, send_control
from ptcollect.engine.distributed.process_groups import axes_of
from ptcollect.errors import warn_caller
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.finite import all_finite
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Group, RunOptions
from ptcollect.foundation.state.layout import State, rename_leaves
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.parameters.diloco import OuterRounds
from ptcollect.transforms.parameters.local_steps import find_delay, find_send_step, sends_in_background

ANY_EDIT = "(any parameter)"
"""The flag of a vote that goes along every mesh dim. Ranks that hold other parameters must join the mean's call too."""

_NAMES_IN_WARNING = 3

CompleteState: TypeAlias = Callable[[State, list[str]], State]
"""Takes a state that lacks the entries of the named parameters, and returns it with their initial ones."""


def has_global_weights(pipeline: Pipeline) -> bool:
    """Return whether the rounds of `pipeline` send the change of the weights, which would include their edits."""
    return any(isinstance(stage, OuterRounds) for stage in pipeline.all_stages())


def build_vote(
    caller: str, pipeline: Pipeline, params: Leaves, group: Group | None, read_edited: Callable[[], Collection[str]]
) -> Control:
    """Return the control message with a flag for each of `params`, and `ANY_EDIT`. All ranks must send it.

    `read_edited` returns the names that this rank has edited. It runs when the message is sent, so that the thread
    which sends it in the background waits for the device.
    """
    routes = find_routes(pipeline, params, group)
    routes = {axis: routes.get(axis, frozenset()) | {ANY_EDIT} for axis in axes_of(group)}

    def read_flags() -> dict[str, bool]:
        edited = params.keys() & read_edited()
        return {name: name in edited for name in params} | {ANY_EDIT: bool(edited)}

    return Control(caller, routes=routes, read_flags=read_flags)


def restart_edited(
    pipeline: Pipeline,
    edited: Leaves,
    state: State,
    complete_state: CompleteState,
    options: RunOptions | None,
    costs: EditCosts,
    before_write: BeforeWrite | None = None,
) -> State:
    """Give the `edited` parameters their plain mean, in place, and return `state` with fresh entries for them.

    All ranks must call this, unless `options` is None: each rank then keeps its values, and restarts only the outer
    state. A mean with NaN or Inf keeps its state, so that the round can skip it.
    """
    names = list(edited)
    if options is not None:
        costs.average(pipeline, edited, options, before_write)
        names = [name for name in names if all_finite(local(edited[name]).detach())]
    if not names:
        return state
    return complete_state(drop_state(pipeline, state, names, is_local=options is None), names)


def drop_state(pipeline: Pipeline, state: State, names: Collection[str], *, is_local: bool = False) -> State:
    """Return `state` without the entries of the parameters `names`, so that ``init`` creates them anew.

    If `is_local`, the inner stages keep theirs, which may mirror those of other ranks, as under CHOCO.
    """
    dropped = rename_leaves(state, dict.fromkeys(names))
    if not is_local:
        return dropped
    outer_keys = [key for key, stage in pipeline.by_state_key.items() if isinstance(stage, OuterRounds)]
    return state | {key: dropped[key] for key in outer_keys}


class EditCosts:
    """Compares the bytes that edits send with all others that `meter` counts, or that this process sends."""

    def __init__(self, meter: Meter | None) -> None:
        self.meter = meter
        self._traffic = (meter or process_meter).traffic
        self._earlier_bytes = self._traffic.bytes
        self._edit_bytes = 0
        self._sizes: Counter[str] = Counter()
        """The sum of each parameter's bytes over its edits."""
        self._is_repeated = self._has_warned = False

    def average(self, pipeline: Pipeline, edited: Leaves, options: RunOptions, write: BeforeWrite | None) -> None:
        """Give the `edited` parameters their plain mean, and count its bytes."""
        before = self._traffic.bytes
        average_replicas(pipeline, edited, options, write, meter=self.meter)
        self._edit_bytes += self._traffic.bytes - before
        self._is_repeated |= not self._sizes.keys().isdisjoint(edited)
        self._sizes.update({name: param.numel() * param.itemsize for name, param in edited.items()})

    def warn_if_dominant(self) -> None:
        """Warn once if edits have sent at least as much as the rounds. Call this between two rounds."""
        round_bytes = self._traffic.bytes - self._earlier_bytes - self._edit_bytes
        is_dominant = self._edit_bytes > 0 and self._edit_bytes >= round_bytes
        # A single load early in a compressed run outweighs the rounds so far, but leaves the loop nothing to change.
        if self._has_warned or not (is_dominant and self._is_repeated):
            return
        self._has_warned = True
        names = ", ".join(repr(name) for name, _ in self._sizes.most_common(_NAMES_IN_WARNING))
        warn_caller(
            f"ptcollect: edits of the weights have sent {self._edit_bytes:,} bytes, and the rounds "
            f"{round_bytes:,}. An edited parameter is sent whole and uncompressed, and loses its outer momentum; the "
            f"largest shares are those of {names}. Collect such edits, and make them less often. If a write is a part "
            "of training, as Lookahead's is, make it in a hook that you pass to optimizer.register_step_post_hook "
            "before the pipeline is attached or first called"
        )


class EditRounds:
    """Handles the `edits` of the ranks of `group` before each round of `pipeline`. `caller` names the call."""

    def __init__(
        self, caller: str, pipeline: Pipeline, edits: Edits, group: Group | None, check: str, costs: EditCosts
    ) -> None:
        self._caller, self._pipeline, self._edits = caller, pipeline, edits
        self.group, self.check, self._costs = group, check, costs
        self._is_needed = has_global_weights(pipeline)
        is_gossip = not all(reducer.consensus for reducer in pipeline.reducers())
        self._is_local = is_gossip and check != "every_step" and not find_delay(pipeline)
        """Whether each rank handles its edits alone."""
        self._votes: dict[int, tuple[dict[int, str], Future[Reply]]] = {}
        """For each step whose delayed round is in flight: the names that its vote is about, by id, and the reply."""
        self._first_step = 0

    def restart(self, step: int = 0) -> None:
        """Drop the votes in flight. Those of the steps before `step` are sent when their rounds arrive."""
        self._votes, self._first_step = {}, step

    def announce(self, step: int, params: Leaves) -> None:
        """Start the vote on `params` in the background if `step` sends a delayed round."""
        if not (self._is_needed and step >= self._first_step and sends_in_background(self._pipeline, step)):
            return
        # On a mesh with several dims, the step's own call would wait behind the vote. The round votes on arrival.
        if len(axes_of(self.group)) > 1:
            return
        name_by_id = {id(param): name for name, param in params.items()}
        names = [name_by_id.get(id(param), "") for param in self._edits.params.values()]
        flags = Sample(torch.split(self._edits.flag_edited(step), WHOLE_SIZE))
        vote = build_vote(
            self._caller, self._pipeline, params, self.group, lambda: set(compress(names, flags.read().tolist()))
        )
        self._votes[step] = name_by_id, prefetch_control(vote, self.group)

    def read_announced(self, step: int) -> list[str]:
        """Wait for the flags that were sent with the delayed round that arrives at `step`, if it has a vote.

        A failed vote raises once, and is repeated with its round.
        """
        sent_at = find_send_step(self._pipeline, step)
        if sent_at not in self._votes:
            return []
        _, reply = self._votes[sent_at]
        if reply.exception() is not None:
            del self._votes[sent_at]
            release_prefetched(self._costs.meter)  # the fragment may have arrived on only some ranks
        return reply.result().flags

    def _vote(self, step: int, covered: int, params: Leaves) -> set[str]:
        """Return the flags of `build_vote` that any rank has set for the edits up to the step `covered`."""
        if covered in self._votes:
            flags = set(self.read_announced(step))
            name_by_id, _ = self._votes.pop(covered)
            # The parameters may have been renamed since the vote.
            names = {name for name, param in params.items() if name_by_id.get(id(param)) in flags}
            return names | (flags & {ANY_EDIT})
        ids = set(map(id, self._edits.list_edited(covered)))
        own = {name for name, param in params.items() if id(param) in ids}
        if self._is_local:
            return own
        vote = build_vote(self._caller, self._pipeline, params, self.group, lambda: own)
        return set(send_control(vote, {"group": self.group}).flags)

    def prepare_round(
        self,
        step: int,
        params: Leaves,
        state: State,
        complete_state: CompleteState,
        options: RunOptions,
        before_write: BeforeWrite | None = None,
        unequal: Collection[str] = (),
    ) -> State:
        """Restart those of `params` that any rank has edited, and return the state for the round at `step`.

        All ranks must call this. The parameters `unequal` are known to differ between ranks, and restart too.
        """
        if not self._is_needed:
            return state
        self._costs.warn_if_dominant()
        covered = find_send_step(self._pipeline, step) if self._pipeline.prefetches else step
        flags = self._vote(step, covered, params).union(unequal)
        if not flags:
            return state
        edited = {name: param for name, param in params.items() if name in flags}
        mean_options = None if self._is_local and not unequal else options
        with self._edits.ignore_writes():
            state = restart_edited(
                self._pipeline, edited, state, complete_state, mean_options, self._costs, before_write
            )
        self._edits.forget([*self._edits.list_edited(covered), *edited.values()])
        for name_by_id, _ in self._votes.values():  # the votes in flight report the same edits again
            for param in edited.values():
                name_by_id.pop(id(param), None)
        return state

    @contextmanager
    def keep_later_edits(self, step: int, before_write: BeforeWrite | None = None) -> Iterator[None]:
        """Keep the parameters that this rank has edited since the round that the block applies was sent."""
        is_delayed = self._pipeline.prefetches and not self._pipeline.quiet(step)
        edited = set(map(id, self._edits.list_edited(step))) if is_delayed else set()
        params = {name: p.detach() for name, p in self._edits.params.items() if id(p) in edited}
        values = {name: local(param).to("cpu", copy=True) for name, param in params.items()}
        yield
        write_tensors(params, values, before_write)
