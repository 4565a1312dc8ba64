"""Overlaps a pipeline call with the backward pass, by starting it before all gradients are ready."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from ptcollect.engine.call.arrivals import Arrivals
from ptcollect.engine.call.in_place import Committing, can_commit_after
from ptcollect.engine.call.launch_order import LaunchOrder, LaunchOrders
from ptcollect.engine.call.sparse import WithSparse
from ptcollect.engine.call.usage import UNEXPECTED, Guess, Usage, exchange_usage
from ptcollect.engine.call.weights import Weighted
from ptcollect.foundation.leaves.tree import Donated, Leaves, Parts, sorted_paths
from ptcollect.foundation.state.layout import StageStates, merge_partition_states, split_stage_states
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.chain import Chain
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import any_of
from ptcollect.stages.comm.requests import About, Arrival
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent, group_paths_by_axes

_BACKWARD = About()  # a wait for backward belongs to no axis or stage
_get_nbytes = operator.attrgetter("nbytes")


@dataclass(frozen=True, repr=False)
class DuringBackward(Pipeline):
    """Starts the pipeline `inner` while backward is still producing gradients.

    Only the stages up to and including the first communicating one run bucket by bucket. Later stages need the whole
    result.

    The set of used parameters is guessed, and `inner` is rerun if the guess was wrong. Stages have no side effects, so
    a rerun costs traffic but does not change the result. `UsageHistory` chooses the guess.
    """

    inner: Pipeline
    arrivals: Arrivals
    orders: LaunchOrders

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        arrivals = self.arrivals
        stages = await self._prepare_stages(context)
        if stages is None:  # no rank has samples, so no stage runs, and residuals stay where they are
            return await self._wait_for_zeros(context), state
        split = _count_early_stages(stages)
        head, rest = _join_stages(stages[:split]), stages[split:]
        expected = arrivals.usage
        sent = self.inner.sent(frozenset(arrivals.like), context)
        reuse = arrivals.reuse if self._can_reuse_residuals(stages, split, expected, context) else None

        # Guess which leaves backward will deliver, and split them into parts that can be sent separately.
        order = self.orders[frozenset(sent.items())] if self._can_start_early(sent) else None
        settlement = _Settlement(arrivals, sent, Usage(frozenset(tree), expected.sparse & tree.keys()), order)
        guess = Guess.NONE if order is None else await self._choose_guess(head, order, settlement, context)
        if guess is Guess.PREDICTED:
            tree = type(tree)(self._select_predicted_templates(settlement))
        parts = [] if guess is Guess.NONE else self._split_tree(head, tree, context)

        if order is not None and len(parts) > 1:
            absent = arrivals.absent if guess is Guess.PREDICTED else frozenset()
            sender: Pipeline = _AsTheyCome(head, order.sort_parts(parts), arrivals, order, sent, absent)
            if reuse is not None:
                sender = Committing(sender, reuse)
            tail = [WithSparse(stage) if expected.sparse else stage for stage in rest]
            # Later stages must not see deliveries that may still change. Otherwise the guess is confirmed last, so that
            # the exchange also tells the peers of an error in such a stage.
            confirms_first = bool(tail) and arrivals.doubts is not None
            later = (_ConfirmGuess(guess, settlement), *tail) if confirms_first else tail
            with suppress(_WrongGuessError):
                result = await _join_stages((sender, *later)).apply(tree, state, context)
                if confirms_first or guess in await settlement.settle(context):
                    return result
                del result  # the repeat needs its memory
            # All ranks get the same usage, so they repeat the call together.
            context.discard_deferred()
            if arrivals.usage.doubts:  # the adapter repeats it
                return arrivals.take(tree), state
        else:
            await settlement.settle(context)

        # Backward has ended: run on the leaves that it has really delivered.
        delivered = arrivals.take(_sort_paths(arrivals.usage.paths, arrivals))
        whole = _join_stages(stages if reuse is None else (Committing(head, reuse), *rest))
        whole, context = (WithSparse(whole) if arrivals.usage.sparse else whole)._enter_settings(context)
        return await whole.apply(Donated(delivered) if isinstance(tree, Donated) else delivered, state, context)

    async def _prepare_stages(self, context: Context) -> tuple[Pipeline, ...] | None:
        """Return the stages to run after exchanging the ranks' sample weights, or None if no rank has samples."""
        weighted = [await _exchange_weights(stage, self.arrivals, context) for stage in self.inner.sequence()]
        stages = tuple([stage for stage in weighted if stage is not None])
        return None if len(stages) < len(weighted) else stages

    async def _wait_for_zeros(self, context: Context) -> Leaves:
        """Wait for backward to finish, and return zeros for the leaves that any rank has used."""
        arrivals = self.arrivals
        sent = self.inner.sent(frozenset(arrivals.like), context)
        await _Settlement(arrivals, sent, arrivals.usage, None).settle(context)
        return Donated(arrivals.take_zeros(_sort_paths(arrivals.usage.paths, arrivals)))

    def _can_reuse_residuals(self, stages: Sequence[Pipeline], split: int, expected: Usage, context: Context) -> bool:
        """Return whether residuals may be updated in place after the first `split` stages."""
        # Residuals can be overwritten only in a call that will not be repeated.
        runs_once = self.arrivals.certain and not expected.sparse
        has_sender = split <= len(stages)
        return runs_once and has_sender and can_commit_after(stages[split - 1], stages[split:], context)

    async def _choose_guess(
        self, head: Pipeline, order: LaunchOrder, settlement: _Settlement, context: Context
    ) -> Guess:
        """Return the guess of a call that may start early, after exchanging the predictions if usage changes."""
        if self.arrivals.certain or self.arrivals.doubts is not None or not order.history.is_changing:
            return Guess.PREVIOUS
        if len(self._split_tree(head, self.arrivals.like, context)) <= 1:  # one bucket waits for all in any case
            settlement.can_overlap = False
            return Guess.NONE
        await settlement.exchange_predictions(context)
        return order.history.choose_guess()

    def _select_predicted_templates(self, settlement: _Settlement) -> Leaves:
        """Return the templates of the leaves that any rank has predicted, in natural order."""
        arrivals = self.arrivals
        paths = _sort_paths(settlement.predicted or (), arrivals)
        return {path: arrivals.like[path] for path in paths}

    def _split_tree(self, head: Pipeline, tree: Leaves, context: Context) -> Parts:
        """Return the parts of `tree` on which `head` can run separately, without the sparse leaves."""
        sparse = self.arrivals.usage.sparse
        dense = {path: leaf for path, leaf in tree.items() if path not in sparse} if sparse else tree
        return head.together(dense, context) or [(path,) for path in reversed(dense)]

    def _can_start_early(self, sent: Sent) -> bool:
        traits = self.inner._traits
        # Ranks with rank-local leaves along one of these dims would not repeat the call together.
        is_shared = all(sent.get(axis) == self.arrivals.like.keys() for axis in traits.mesh_dims)
        return self.arrivals.early and is_shared and traits.starts_early


def _join_stages(stages: Sequence[Pipeline]) -> Pipeline:
    """Return the pipeline that runs `stages` in turn. A new chain would derive all its properties again."""
    is_one_sender = len(stages) == 1 and stages[0].needs_group  # a chain labels any other stage in a profile
    return stages[0] if is_one_sender else Chain(tuple(stages))


def _count_early_stages(stages: Sequence[Pipeline]) -> int:
    """Return the number of stages up to and including the first that communicates; ``len(stages) + 1`` if none does."""
    for index, stage in enumerate(stages):
        if stage.communicates:
            return index + 1
    return len(stages) + 1


def _sort_paths(paths: Collection[str], arrivals: Arrivals) -> list[str]:
    """Return `paths` in natural order. That is fast in the order of the templates, which mostly have it already."""
    return sorted_paths(filter(paths.__contains__, arrivals.like))


async def _exchange_weights(stage: Pipeline, arrivals: Arrivals, context: Context) -> Pipeline | None:
    """Exchange the ranks' sample weights once, before the first bucket, if `stage` is `Weighted`.

    Returns the stage to run, or None if no rank has samples.
    """
    return await stage.exchange_weights(arrivals.like, context) if isinstance(stage, Weighted) else stage


@dataclass(frozen=True, repr=False)
class _AsTheyCome(Pipeline):
    """Runs `inner` on each part of the tree, such as a bucket, as soon as backward has produced its gradients."""

    needs_group = True

    inner: Pipeline
    by: Parts
    arrivals: Arrivals
    order: LaunchOrder
    routes: Sent
    absent: frozenset[str]
    """The leaves that are sent as zeros without waiting for them."""

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        async def run_part(paths: Sequence[str], part_state: StageStates) -> tuple[Leaves, StageStates]:
            awaited = [path for path in paths if path not in self.absent] if self.absent else paths
            await Arrival(_BACKWARD, self.arrivals, awaited, keeps_order, runs_alone)
            part = self.arrivals.take(sorted(paths, key=place.__getitem__))  # in the order of the tree
            return await sender.apply(Donated(part) if is_donated else part, part_state, part_context)

        inner = WithSparse(self.inner) if self.arrivals.usage.sparse else self.inner
        is_donated = isinstance(tree, Donated)
        # A custom transform may draw from a generator, so it gets the buckets in the same order on all ranks.
        keeps_order = context.call.custom.is_possible and _has_custom_transform(inner)
        # NCCL matches messages by their order, which unequal numbers of requests would shift against another bucket's.
        runs_alone = context.call.custom.is_possible and inner._traits.may_be_asymmetric
        context = context.replace(wire=context.wire.replace(is_one_bucket=True))
        sender, part_context = inner._enter_settings(context)
        place = dict(zip(tree, itertools.count()))
        sizes = [sum(map(_get_nbytes, map(tree.__getitem__, paths))) for paths in self.by]
        self.arrivals.expect_parts(self.by, self.absent)
        # A stage copies the state that it updates, which with the whole state costs all leaves for each part. But the
        # layout of custom state is unknown, and the first part must update the leaves that are in no part.
        states = [state] * len(self.by)
        if state and (not context.call.custom.is_possible or _has_builtin_state(inner)):
            states[1:] = split_stage_states(state, self.by[1:])
        done = await context.fork(list(map(run_part, self.by, states)), sizes)
        sparse = tuple(path for path in tree if path in self.arrivals.usage.sparse)
        if sparse:  # after the others: the exchange of row indices has other peers than the reducer
            done.append(await run_part(sparse, state))
        await self.order.update(self.arrivals.delivered_at, self.routes, context)
        out: Leaves = {}
        for leaves, _ in done:
            out.update(leaves)
        part_states = [(paths, new) for paths, (_, new) in zip([*self.by, sparse], done, strict=False)]
        return {path: out[path] for path in tree}, merge_partition_states(state, part_states)


def _has_builtin_state(pipeline: Pipeline) -> bool:
    """Return whether no custom code of `pipeline` sees its state. Codecs and reducers never do."""
    return all(stage.is_builtin or isinstance(stage, Reducer) for stage in pipeline.all_stages())


def _has_custom_transform(pipeline: Pipeline) -> bool:
    return any(part.wrapper is not None and not part.wrapper.is_builtin for part in pipeline.walk())


class _WrongGuessError(Exception):
    """The stages that started during backward ran on gradients that differ from the final ones."""


@dataclass(eq=False)
class _Settlement:
    """Finds out which leaves the ranks have used, and records in the history of `order` which guesses were right."""

    arrivals: Arrivals
    routes: Sent
    previous: Usage
    order: LaunchOrder | None
    """None if the call cannot start early."""
    can_overlap: bool = True
    predicted: frozenset[str] | None = None
    """The union of the ranks' predictions, if they have been exchanged."""

    async def exchange_predictions(self, context: Context) -> None:
        """Set `predicted`. A rank without a prediction expects the leaves of the previous call."""
        prediction, predicted = self.arrivals.prediction, frozenset[str]()
        own = self.previous.paths if prediction is None else prediction.used
        for axes, paths in group_paths_by_axes(self.routes, self.arrivals.like, context.axes).items():
            predicted |= await any_of(paths, own, context.along(axes))
        self.predicted = predicted

    async def settle(self, context: Context) -> set[Guess]:
        """Wait for backward to finish, set `Arrivals.usage` to what any rank has used, and return the right guesses."""
        arrivals = self.arrivals
        await Arrival(_BACKWARD, arrivals, arrivals.list_awaited())
        if arrivals.certain:
            return {Guess.PREVIOUS} if arrivals.usage == self.previous else set()
        doubts = arrivals.doubts
        if self.predicted is not None:
            doubts = {UNEXPECTED} if arrivals.has_unexpected else set()
        usage = await exchange_usage(arrivals.like, arrivals.delivered, self.routes, context, doubts)
        arrivals.usage = usage._replace(doubts=usage.doubts - {UNEXPECTED})

        right = {Guess.PREVIOUS} if arrivals.usage == self.previous else set()
        if self.predicted is not None and usage == Usage(self.predicted, self.previous.sparse & self.predicted):
            right.add(Guess.PREDICTED)
        if self.order is not None and arrivals.doubts is None:  # an adapter with doubts decides itself when to start
            has_missed = self.predicted is not None and Guess.PREDICTED not in right
            self.order.history.record(has_changed=Guess.PREVIOUS not in right, has_missed=has_missed)
            arrivals.wants_prediction = self.order.history.is_changing and self.can_overlap
        return right


@dataclass(frozen=True, repr=False)
class _ConfirmGuess(Pipeline):
    """Waits for backward to end, and raises unless the ranks used exactly the leaves of `guess`."""

    needs_group = True

    guess: Guess
    settlement: _Settlement

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        if self.guess not in await self.settlement.settle(context):
            raise _WrongGuessError
        return tree, state
