"""`diloco`: take local steps, then apply an outer optimizer to the mean change of the ranks' parameters."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from ptcollect.errors import NonFiniteError
from ptcollect.foundation.leaves.dtypes import match_strides, select_floating, wide_dtype
from ptcollect.foundation.leaves.finite import all_finite
from ptcollect.foundation.leaves.traced import inspect_values
from ptcollect.foundation.leaves.tree import Donated, Leaves
from ptcollect.foundation.state.layout import Merge, StageStates, State
from ptcollect.foundation.value import whole_number
from ptcollect.migrations.diloco import migrate_diloco
from ptcollect.reducers.replicas import SameEverywhere
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.prefetch import run_or_collect
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.schedule import Schedule
from ptcollect.stages.stage_internals import Input, Sent
from ptcollect.stages.transform import Transform
from ptcollect.transforms.parameters.outer import DEFAULT, _get_init_and_update, begin_outer, check_outer, step_outer
from ptcollect.transforms.parameters.pooled import copy_as, subtract


def diloco(every: int = 500, *, outer: Any = None) -> DiLoCo:
    r"""Take H local steps, then apply an outer optimizer to the averaged pseudo-gradient.

    .. math:: \Delta = \frac{1}{n} \sum_r (\theta - \theta_r), \quad \theta \leftarrow \text{outer}(\theta, \Delta),
        \quad \theta_r \leftarrow \theta

    Call the pipeline on the parameters after each inner optimizer step: ``state = sync_params(pipeline, module,
    state)``. Only every H-th call communicates and changes the parameters. The pseudo-gradient passes through the inner
    pipeline, so codecs, `error_feedback`, `low_rank`, `shard` and `gossip_avg` work as they do on gradients, with one
    step per round. The pseudo-gradient and the global parameters (the anchor) are at least float32. Integer leaves are
    unchanged. All ranks must start from the same parameters, which the first round verifies.

    If an inner reducer has no consensus, as with gossip, the parameters themselves are sent. Each rank's outer
    optimizer then gets the difference between its :math:`\theta` and their mean, which pulls ranks together (NoLoCo).
    A custom transform before a mean gets the pseudo-gradient, even if it declares ``consensus=False``.

    Args:
        every: H, the number of inner steps per round.
        outer: the outer optimizer: `nesterov`, `sgd`, or any pair of ``init(params)`` and ``update(gradients, state,
            params)`` whose updates are added, such as torchopt's; None: ``nesterov(0.7, momentum=0.9)``.

    Returns:
        A Transform for parameters, with state ``{"anchor": {path: tensor}, "outer": {...}}``, identical on all ranks.
        Around gossip, both entries are per rank and are named ``"own_anchor"`` and ``"own_outer"``.

    Raises:
        ValueError: `every` is not a positive integer.
        PipelineError: `outer` lacks ``init`` or ``update``.
        TreeMismatchError: in the first round, if the initial parameters differ; the message names the first that does.

    Source: Douillard et al. 2023, DiLoCo: distributed low-communication training of language models, algorithm 1; with
    gossip Kolehmainen et al. 2025, NoLoCo: no-all-reduce low communication training method for large models, section 3.

    >>> import torch, ptcollect as pc
    >>> sync = pc.chain(
    ...     pc.diloco(2, outer=pc.nesterov(0.5, momentum=0.5)),
    ...     pc.bucketize(),
    ...     pc.ring_reduce(),
    ... )
    >>> sync
    chain(diloco(2, outer=nesterov(0.5, momentum=0.5)), bucketize(), ring_reduce())
    >>> start = torch.zeros(2)
    >>> states = [sync.init(start)] * 2
    >>> once = pc.simulate(sync, [start - 1, start - 2], states)
    >>> once.trees, once.messages
    ([tensor([-1., -1.]), tensor([-2., -2.])], [0, 0])
    >>> # the outer step is 3 * 0.5 * (1 + 0.5)
    >>> pc.simulate(sync, [start - 2, start - 4], once.states).trees[0]
    tensor([-2.2500, -2.2500])
    """
    chosen = DEFAULT if outer is None else outer
    check_outer(chosen)
    return DiLoCo(whole_number("diloco(every)", every), outer=chosen)


class OuterRounds(Transform):
    """Base class that implements DiLoCo's outer step on all parameters; `streaming_diloco` runs it on fragments.

    The *anchor* is the global parameters that a round begins with.
    """

    same_peers = True
    works_on = "parameters"
    harm_to_shards = "needs whole parameters on every rank"
    stateful = True
    uses_step = True
    merges: ClassVar[Mapping[str, Merge]] = {
        "fragment": "same",
        "anchor": "same",
        "outer": "same",
        "sent": "same",
        "sending": "sum",
    }

    every: int
    fragments: int = 1
    delay: int = 0
    alpha: float = 0.0
    outer: Any

    @cached_property
    def round_schedule(self) -> Schedule:
        return Schedule(self.every, self.fragments, self.delay)

    def init(self, inner: Pipeline, params: Leaves) -> State:
        keys = choose_keys(inner)
        anchor = {path: copy_as(leaf, wide_dtype(leaf.dtype)) for path, leaf in select_floating(params).items()}
        return {keys.anchor: anchor, keys.outer: begin_outer(self.outer, anchor), "inner": inner.begin(anchor)}

    async def update(self, inner: Pipeline, tree: Leaves, state: State, context: Context) -> tuple[Leaves, State]:
        if self.quiet(context.step):
            return dict(tree), dict(state)
        # 1. Measure how far this rank has moved from the anchor.
        messages = compute_messages(inner, state, select_floating(tree))
        return await self.finish_round(inner, messages, tree, state, context, is_first=context.step < self.every)

    async def finish_round(
        self, inner: Pipeline, messages: Leaves, tree: Leaves, state: State, context: Context, *, is_first: bool
    ) -> tuple[Leaves, State]:
        """Average `messages` over the ranks and take the outer step; return the new parameters and state."""
        keys = choose_keys(inner)

        # 2. Average over the ranks.
        mean, inner_state, reusable = await self._average(inner, messages, state, context)
        if is_first:  # mean pseudo-gradients would never reveal that the ranks began with different parameters
            replicas = inner.sent(frozenset(state[keys.anchor]), context.replace(step=0))
            await run_or_collect(SameEverywhere(replicas), state[keys.anchor], (), 0, context)

        # 3. Take the outer step on the anchor, with that mean as the gradient.
        anchor = {path: state[keys.anchor][path] for path in mean}
        if context.step - self.delay < self.every:  # a fragment's first round; a later anchor comes from finite steps
            self._refuse_nonfinite(anchor)
        if _sends_parameters(inner):
            mean = {path: subtract(anchor[path], mean.pop(path)) for path in anchor}
        donated = {path for path in reusable if not self.alpha and tree[path].dtype == anchor[path].dtype}
        anchor, outer_state, copies = step_outer(self.outer, mean, state[keys.outer], anchor, donated)

        # 4. Continue from the new anchor.
        params = dict(tree)
        for path in filter(anchor.__contains__, tree):
            if path in copies:  # the outer step has written it into the buffer of its mean
                params[path] = match_strides(copies[path], tree[path])
            else:
                params[path] = self.merge(tree[path], anchor[path])
        return params, state | {keys.anchor: state[keys.anchor] | anchor, keys.outer: outer_state, "inner": inner_state}

    def _refuse_nonfinite(self, anchor: Leaves) -> None:
        """Raise for an initial weight such as a mask of -inf, whose difference from itself would void the round."""
        for path, leaf in anchor.items():
            if not inspect_values(all_finite, leaf):
                raise NonFiniteError(
                    f"{self!r}: expected finite initial weights, but {path!r} has Inf or NaN, which the outer step "
                    "would spread to all weights; use a large finite value such as -1e9, or keep it in a buffer"
                )

    async def _average(
        self, inner: Pipeline, messages: Leaves, state: State, context: Context
    ) -> tuple[Leaves, StageStates, set[str]]:
        """Average `messages`, the tensors that this rank sends in an outer step, over the ranks with `inner`.

        Return the means, the new state of `inner`, and the paths of the means that the caller may overwrite.
        """
        sent_at = context.step - self.delay
        exchange = InnerCall(self, inner, sent_at, context.wire.sharding)
        given = messages if self.delay else Donated(messages)  # a delayed message is part of the state
        mean, inner_state = await run_or_collect(exchange, given, state["inner"], sent_at // self.every, context)
        if self.delay:
            return dict(mean), inner_state, set()
        reusable = {path for path in mean if mean[path] is messages.get(path)} if isinstance(mean, Donated) else set()
        messages.clear()  # so that the outer step can free each leaf
        return dict(mean), inner_state, reusable

    def merge(self, own: Tensor, anchor: Tensor) -> Tensor:
        """Blend the local parameter `own` with the global `anchor` by `alpha`, into a new tensor like `own`."""
        value = self.alpha * own.to(anchor.dtype) + (1 - self.alpha) * anchor if self.alpha else anchor
        return match_strides(copy_as(value, own.dtype), own)

    def sent(self, inner: Pipeline, paths: frozenset[str], context: Context) -> Sent:
        paths_by_axis = inner.sent(paths, context.replace(step=max(context.step - self.delay, 0) // self.every))
        # Ranks that also have rank-local leaves would assign the shared leaves to different fragments.
        return paths_by_axis if self.fragments == 1 else dict.fromkeys(paths_by_axis, paths)

    def select_read_paths(self, inner: Pipeline, paths: frozenset[str], state: State, step: int) -> frozenset[str]:
        due = {self.round_schedule.find_sent_fragment(step)}
        if self.alpha:  # otherwise the anchor replaces the parameters
            due.add(self.round_schedule.find_applied_fragment(step))
        numbers = state.get("fragment", {}) if self.fragments > 1 else dict.fromkeys(paths, 0)
        # A state of an earlier format gets its fragments only in the step.
        return frozenset(path for path in paths if path not in numbers or numbers[path] in due)

    def passes_on(self, inner: Pipeline, received: Input) -> Input:
        return received if _sends_parameters(inner) else "pseudo-gradients"

    def get_global_weights(self, own: State) -> Leaves:
        anchor: Leaves = own.get("anchor") or own.get("own_anchor", {})
        return anchor

    def list_state_options(self, step: int) -> Mapping[str, int | str]:
        # Fragments in flight are identified by the step at which they were sent.
        return {"fragments": self.fragments, "delay": self.delay} | ({"every": self.every} if self.delay else {})

    def migrate(self, saved: State, expected: State) -> State:
        init, _ = _get_init_and_update(self.outer)
        return migrate_diloco(saved, init, self.fragments)


@dataclass(frozen=True, repr=False)
class DiLoCo(OuterRounds):
    """The transform that `diloco` returns."""

    name = "diloco"

    every: int = 500
    outer: Any = DEFAULT


@dataclass(frozen=True, repr=False)
class InnerCall(Pipeline):
    """Wraps DiLoCo's inner pipeline so that it can run on its own, for example in the background.

    It also holds the DiLoCo stage and the step number, so that the check that all ranks run the same pipeline compares
    these too.
    """

    around: OuterRounds
    inner: Pipeline
    step: int
    sharding: Mapping[str, tuple[str, ...]] = field(compare=False)
    """See `Wire.sharding`; a prefetched call gets plain tensors."""

    def __repr__(self) -> str:
        return f"chain({self.around!r}, {self.inner!r})"

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        wire = context.wire.replace(sharding=self.sharding, sends_weights=_sends_parameters(self.inner))
        if wire.codec is not None:  # that of a `compress` around DiLoCo
            wire = wire.replace(codec=wire.codec._adapt(to_weights=wire.sends_weights))
        return await self.inner.apply(tree, state, context.replace(wire=wire))


class StateKeys(NamedTuple):
    """The names of DiLoCo's entries in its state."""

    anchor: str
    outer: str
    sending: str


def choose_keys(inner: Pipeline) -> StateKeys:
    """Return DiLoCo's state keys, prefixed with ``own_`` under gossip, where the entries differ between ranks."""
    prefix = "own_" if _sends_parameters(inner) else ""
    return StateKeys(f"{prefix}anchor", f"{prefix}outer", f"{prefix}sending")


def compute_messages(inner: Pipeline, state: State, params: Leaves) -> Leaves:
    """Return the tensors that this rank sends: the pseudo-gradients of `params`, or under gossip their values."""
    anchor, sends_parameters = state[choose_keys(inner).anchor], _sends_parameters(inner)
    messages = {}
    for path, leaf in params.items():
        movement = _compute_movement(anchor[path], leaf)
        messages[path] = subtract(anchor[path], movement) if sends_parameters else movement
    return messages


def _compute_movement(anchor: Tensor, leaf: Tensor) -> Tensor:
    """Return the pseudo-gradient ``anchor - leaf``, excluding the error of rounding `anchor` to the dtype of `leaf`."""
    if leaf.dtype != anchor.dtype:
        anchor, leaf = copy_as(copy_as(anchor, leaf.dtype), anchor.dtype), copy_as(leaf, anchor.dtype)
    return subtract(anchor, leaf)


def _sends_parameters(inner: Pipeline) -> bool:
    """Return whether `inner` receives parameters, as gossip does, rather than pseudo-gradients.

    A custom transform around a mean gets pseudo-gradients, even if its results differ between ranks.
    """
    if inner.consensus:
        return False
    is_by_transform = any(isinstance(stage, Transform) and stage.consensus is False for stage in inner.all_stages())
    return not (is_by_transform and all(reducer.consensus for reducer in inner.reducers()))
