"""`streaming_diloco`: DiLoCo on one fragment of the parameters after the other."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtypes import select_floating
from ptcollect.foundation.leaves.tree import Leaves, sorted_paths
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.value import below_one
from ptcollect.migrations.diloco import STEPPED
from ptcollect.stages.comm.context import Context
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.schedule import check_rounds
from ptcollect.transforms.parameters.diloco import InnerCall, OuterRounds, choose_keys, compute_messages
from ptcollect.transforms.parameters.outer import DEFAULT, check_outer


def streaming_diloco(
    every: int = 100, *, fragments: int = 2, delay: int = 0, alpha: float = 0.0, outer: Any = None
) -> StreamingDiLoCo:
    r"""Run DiLoCo on one fragment of the model at a time, which reduces peak traffic to that of a fragment.

    .. math:: \Delta_p = \frac{1}{n} \sum_r (\theta_p - \theta_{r,p}), \quad
        \theta_p \leftarrow \text{outer}(\theta_p, \Delta_p), \quad
        \theta_{r,p} \leftarrow \alpha \theta_{r,p} + (1 - \alpha) \theta_p \ \text{after } \tau \text{ more steps}

    Leaves are assigned, largest first, to the smallest fragment so far. Fragment p is sent every H steps, p H/P steps
    before fragment 0, and training continues for tau steps while it is in flight. The state includes the fragments in
    flight, so resuming from a checkpoint is bitwise exact.

    On real ranks a fragment is sent in the background if the inner pipeline has consensus and treats leaves
    independently, as reducers, codecs, `bucketize` and `error_feedback` do. With other stages inside or around this
    one, it is sent during the call that applies it, as in the simulator.

    Args:
        every: H, the number of steps between two rounds of the same fragment.
        fragments: P, the number of fragments, from 1 to H, and at most 4,096.
        delay: tau, the number of steps between sending a fragment and applying it, less than H; 0: no delay.
        alpha: the weight of a rank's local parameters when a fragment is applied, in [0, 1).
        outer: as for `diloco`.

    Returns:
        A Transform for parameters, with state ``{"fragment", "anchor", "outer"}`` and, with a delay,
        ``{"sent", "sending"}``, each keyed by path. Per-rank entries are renamed as in `diloco`.

    Raises:
        ValueError: an argument is out of range.
        PipelineError: `outer` lacks ``init`` or ``update``.
        TreeMismatchError: in the first round, if the initial parameters differ between ranks.

    Source: Douillard et al. 2025, Streaming DiLoCo with overlapping communication: towards a distributed free lunch,
    algorithm 2.

    >>> import torch, ptcollect as pc
    >>> sync = pc.chain(
    ...     pc.streaming_diloco(2, fragments=2, outer=pc.sgd(1.0)), pc.ring_reduce()
    ... )
    >>> trees = [
    ...     {"a": torch.full((2,), r), "b": torch.full((2,), r)} for r in (1.0, 3.0)
    ... ]
    >>> states = [sync.init({"a": torch.zeros(2), "b": torch.zeros(2)})] * 2
    >>> first = pc.simulate(sync, trees, states)  # fragment 1: b
    >>> first.trees[0], first.bytes
    ({'a': tensor([1., 1.]), 'b': tensor([2., 2.])}, [8, 8])
    >>> pc.simulate(sync, first.trees, first.states).trees[0]  # fragment 0: a
    {'a': tensor([2., 2.]), 'b': tensor([2., 2.])}
    """
    chosen = DEFAULT if outer is None else outer
    check_outer(chosen)
    check_rounds("streaming_diloco", every, fragments, delay)
    below_one("streaming_diloco(alpha=...)", alpha)
    return StreamingDiLoCo(every, fragments, delay, alpha, chosen)


@dataclass(frozen=True, repr=False)
class StreamingDiLoCo(OuterRounds):
    """The transform that `streaming_diloco` returns."""

    name = "streaming_diloco"
    same_peers = True
    in_fragments = True

    every: int = 100
    fragments: int = 2
    delay: int = 0
    alpha: float = 0.0
    outer: Any = DEFAULT

    def prefetches(self, inner: Pipeline) -> bool:
        return self.delay > 0 and inner.consensus and inner.leafwise

    def init(self, inner: Pipeline, params: Leaves) -> State:
        state, keys = super().init(inner, params), choose_keys(inner)
        anchor = state[keys.anchor]
        if self.fragments > 1:
            state = {"fragment": _assign_fragments(anchor, self.fragments), **state}
        if self.delay:
            state["sent"] = dict.fromkeys(anchor, -1)
            state[keys.sending] = {path: torch.zeros_like(leaf) for path, leaf in anchor.items()}
        return state

    async def update(self, inner: Pipeline, tree: Leaves, state: State, context: Context) -> tuple[Leaves, State]:
        sent_at, messages = context.step - self.delay, {}
        leaving = self.round_schedule.find_sent_fragment(context.step)
        if leaving is not None:
            messages = compute_messages(inner, state, self._select_fragment(select_floating(tree), state, leaving))
        if self.delay:  # messages in flight are state, so that a checkpoint can send them again
            sending = choose_keys(inner).sending
            state = state | {sending: state[sending] | messages}
            state["sent"] = state["sent"] | dict.fromkeys(messages, context.step)
            messages = _select_messages(inner, state, sent_at)

        self._prefetch(inner, state, range(max(sent_at, 0), context.step), context)  # in flight, except after a restart
        params, arriving = dict(tree), self.round_schedule.find_applied_fragment(context.step)
        if arriving is not None:
            migrated = self._merge_migrated(tree, state, arriving)
            is_first = sent_at < self.every and arriving == self.fragments - 1 and not migrated
            params, state = await self.finish_round(inner, messages, tree, state, context, is_first=is_first)
            params |= migrated
        # Only now: if a rank has died, the round above has failed, and a new call would wait for that rank.
        self._prefetch(inner, state, range(context.step, context.step + 1), context)
        return params, dict(state)

    def _select_fragment(self, params: Leaves, state: State, fragment: int) -> Leaves:
        numbers = state.get("fragment", {})
        last = max(numbers.values(), default=0)
        if last >= self.fragments:  # a per-rank state records no options
            raise PipelineError(
                f"the state was made with fragments={last + 1} or more, and {self!r} would never send some "
                "parameters; resume with the saved number of fragments, or start a fresh state"
            )
        return {path: leaf for path, leaf in params.items() if numbers.get(path, 0) == fragment}

    def _prefetch(self, inner: Pipeline, state: State, steps: range, context: Context) -> None:
        """Start sending the model fragments scheduled for `steps` in the background, skipping any already started."""
        for step in steps:
            if context.call.links.prefetcher is not None and self.round_schedule.find_sent_fragment(step) is not None:
                exchange = InnerCall(self, inner, step, context.wire.sharding)
                messages = _select_messages(inner, state, step)
                context.call.links.prefetcher.begin(exchange, messages, state["inner"], step // self.every)

    def _merge_migrated(self, tree: Leaves, state: State, fragment: int) -> Leaves:
        """Blend the local parameters of `fragment` with the global ones, to finish a round from an old checkpoint.

        Only leaves marked `STEPPED` are returned. Their outer step was taken before the checkpoint was saved.
        """
        sent, numbers, anchor = state.get("sent", {}), state.get("fragment", {}), self.get_global_weights(state)
        paths = [path for path in tree if sent.get(path) == STEPPED and numbers.get(path, 0) == fragment]
        return {path: self.merge(tree[path], anchor[path]) for path in paths}


def _select_messages(inner: Pipeline, state: State, step: int) -> Leaves:
    """Return the messages that were sent at `step`."""
    sending = state[choose_keys(inner).sending]
    return {path: leaf for path, leaf in sending.items() if state["sent"][path] == step}


def _assign_fragments(leaves: Leaves, count: int) -> dict[str, int]:
    """Map each path to one of `count` fragments, greedily assigning the largest leaf to the smallest fragment."""
    loads, number = [0] * count, dict[str, int]()
    for path in sorted(sorted_paths(leaves), key=lambda path: -leaves[path].numel()):
        number[path] = lightest = loads.index(min(loads))
        # Round to powers of two, so that ranks with uneven shards of a leaf assign their shared leaves identically.
        loads[lightest] += 1 << leaves[path].numel().bit_length()
    return number
