"""What a round does with edits: a parameter that any rank has edited gets the plain mean, and a fresh state.

The ranks vote on whether any of them has an edit. For a delayed round, the vote is sent in the background along with
the fragment, so it covers the edits up to that step. A rank keeps a later edit when the fragment arrives, and the next
vote covers it.

Gossip without ``check="every_step"`` waits only for neighbors, so it has no vote. A rank then restarts the outer state
of its own edits. That keeps them out of the sum of the ranks' pseudo-gradients, so gossip tends to the plain mean.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future
from contextlib import contextmanager

import torch

from ptcollect.adapters.checks.samples import Sample
from ptcollect.adapters.model.replicas import BeforeWrite, average_replicas, write_tensors
from ptcollect.adapters.parameters.edits import Edits
from ptcollect.engine.call.control import Control, Reply
from ptcollect.engine.call.metrics import Meter
from ptcollect.engine.distributed.control import find_flags
from ptcollect.engine.distributed.engine import prefetch_control
from ptcollect.engine.distributed.process_groups import axes_of
from ptcollect.errors import warn_caller
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.finite import all_finite
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Group, RunOptions
from ptcollect.foundation.state.layout import State, rename_leaves
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import any_rank
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.parameters.diloco import OuterRounds
from ptcollect.transforms.parameters.local_steps import find_delay, find_send_step, sends_in_background

_RESTARTS_IN_A_ROW = 10  # periods of the pipeline, after which edits are a habit of the loop


def has_global_weights(pipeline: Pipeline) -> bool:
    """Return whether the rounds of `pipeline` send the change of the weights, which would include their edits."""
    return any(isinstance(stage, OuterRounds) for stage in pipeline.all_stages())


class EditVotes:
    """Tells the ranks of `group` at each round whether any of them has `edits`.

    `caller` names the call in errors. `release` discards the fragments in flight, so that they are sent again.
    """

    def __init__(
        self,
        caller: str,
        pipeline: Pipeline,
        edits: Edits,
        group: Group | None,
        check: str,
        release: Callable[[], None],
    ) -> None:
        self._release = release
        self._caller, self._pipeline, self._edits, self._group = caller, pipeline, edits, group
        self._check = check
        self._is_needed = has_global_weights(pipeline)
        is_gossip = not all(reducer.consensus for reducer in pipeline.reducers())
        self.is_local = is_gossip and check != "every_step" and not find_delay(pipeline)
        """Whether each rank handles its edits alone."""
        self._replies: dict[int, Future[Reply]] = {}
        """The votes of the delayed rounds in flight, by the step that has sent them."""
        self._first_step = 0
        self._restarts = range(0)
        """The latest consecutive periods in which most of the weights were restarted."""

    def has_options(self, group: Group | None, check: str) -> bool:
        """Return whether the votes run with these options."""
        return group == self._group and check == self._check

    def count_restart(self, step: int, params: Leaves, names: Collection[str]) -> None:
        """Record that the round at `step` restarts `names` among `params`, and warn if every round does so."""
        sizes = {name: param.numel() for name, param in params.items()}
        period = step // self._pipeline.period
        if period in self._restarts:
            return
        restarted_size = sum(sizes.get(name, 0) for name in names)
        restarts_most = 2 * restarted_size > sum(sizes.values())
        if not restarts_most:
            return
        first = self._restarts.start if period == self._restarts.stop else period
        self._restarts = range(first, period + 1)
        if len(self._restarts) == _RESTARTS_IN_A_ROW:
            warn_caller(
                f"ptcollect: the loop has edited most of the weights before each of the last {_RESTARTS_IN_A_ROW} "
                "rounds, so they got an uncompressed mean instead of the outer step. If that write is a part of "
                "training, as Lookahead's is, make it in a hook that you pass to optimizer.register_step_post_hook "
                "before attach. This is harmless if you load, prune or reset the weights that often"
            )

    def restart(self, step: int = 0) -> None:
        """Drop the votes in flight. Those of the steps before `step` are sent when their rounds arrive."""
        self._replies, self._first_step = {}, step

    def announce(self, step: int) -> None:
        """Start the vote in the background if `step` sends a delayed round."""
        if not (self._is_needed and step >= self._first_step and sends_in_background(self._pipeline, step)):
            return
        # On a mesh with several dims, the step's own call would wait behind the vote. The round votes on arrival.
        if len(axes_of(self._group)) == 1:
            self._replies[step] = self._start_vote(step)

    def _start_vote(self, step: int) -> Future[Reply]:
        flag = Sample([self._edits.has_edits(step)])

        async def vote(context: Context) -> bool:
            return await any_rank(bool(flag.read()), context)  # the communication thread waits for the device

        return prefetch_control(Control(self._caller, exchange=vote), self._group)

    def has_announced_edits(self, step: int) -> bool:
        """Return whether a rank has announced edits for the delayed round that arrives at `step`."""
        sent_at = find_send_step(self._pipeline, step)
        return sent_at in self._replies and self._read_reply(sent_at)

    def _read_reply(self, sent_at: int) -> bool:
        """Wait for the vote of the step `sent_at`. A failed one raises once, and is repeated with its round."""
        reply = self._replies[sent_at]
        if reply.exception() is not None:
            del self._replies[sent_at]
            self._release()  # the fragment may have arrived on only some ranks
        return bool(reply.result().result)

    def find_last_covered(self, step: int) -> int:
        """Return the last step whose edits the round at `step` handles."""
        return find_send_step(self._pipeline, step) if self._pipeline.prefetches else step

    def vote(self, step: int) -> bool:
        """Return whether the round at `step` has edits to handle. All ranks must call this."""
        if not self._is_needed:
            return False
        covered = self.find_last_covered(step)
        if covered in self._replies:
            has_edits = self._read_reply(covered)
            del self._replies[covered]
            return has_edits
        has_edits = bool(self._edits.has_edits(covered))
        return has_edits if self.is_local else bool(find_flags(self._caller, {"edits": has_edits}, self._group))

    @contextmanager
    def keep_later_edits(self, step: int, before_write: BeforeWrite | None = None) -> Iterator[None]:
        """Keep the parameters that this rank has edited since the round that the block applies was sent."""
        is_delayed = self._pipeline.prefetches and not self._pipeline.quiet(step)
        edited = set(map(id, self._edits.list_edited(step))) if is_delayed else set()
        params = {name: p.detach() for name, p in self._edits.params.items() if id(p) in edited}
        values = {name: local(param).to("cpu", copy=True) for name, param in params.items()}
        yield
        write_tensors(params, values, before_write)


def average_edited(
    pipeline: Pipeline,
    params: Leaves,
    edited: Collection[str],
    options: RunOptions,
    before_write: BeforeWrite | None = None,
    meter: Meter | None = None,
) -> list[str]:
    """Give those of `params` that any rank lists in `edited` their plain mean, in place. All ranks must call this.

    Return the names of those whose state must restart. A mean with NaN or Inf is left to the round.
    """
    marks = {name: torch.tensor([float(name in edited)], dtype=torch.float32, device="cpu") for name in params}
    average_replicas(pipeline, marks, {"group": options.get("group")}, meter=meter, robust=False)
    chosen = {name: param for name, param in params.items() if marks[name]}
    average_replicas(pipeline, chosen, options, before_write, meter=meter)
    return [name for name, param in chosen.items() if all_finite(local(param).detach())]


def drop_state(pipeline: Pipeline, state: State, names: Collection[str], *, is_local: bool = False) -> State:
    """Return `state` without the entries of the parameters `names`, so that ``init`` creates them anew.

    If `is_local`, the inner stages keep theirs, which may mirror those of other ranks, as under CHOCO.
    """
    dropped = rename_leaves(state, dict.fromkeys(names))
    if not is_local:
        return dropped
    outer_keys = [key for key, stage in pipeline.by_state_key.items() if isinstance(stage, OuterRounds)]
    return state | {key: dropped[key] for key in outer_keys}
