"""Buffers beside parameters that ranks average now and then: running statistics have no gradient and no momentum."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from operator import attrgetter

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.reducers.average import average
from ptcollect.reducers.push_sum import PushSum
from ptcollect.reducers.trimmed_mean import median_avg
from ptcollect.stages.chain import chain
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.prefetch import performed
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.bucketize import DEVICE_CAP, bucketize


@dataclass(frozen=True, repr=False)
class WithBuffers(Pipeline):
    """The pipeline inside on what is trained; in its rounds buffers are averaged as they are and uncompressed.

    An outer momentum would drive a running variance below zero, and so may a codec. Where the pipeline takes no plain
    mean, as not every rank is trusted, buffers get the median.
    """

    works_on = "parameters"

    inner: Pipeline
    buffers: tuple[str, ...]

    buffer_paths = property(attrgetter("buffers"))
    prefetches = property(attrgetter("inner.prefetches"))

    def __repr__(self) -> str:
        return repr(self.inner)

    def begin(self, params: Leaves) -> StageStates:
        return self.inner.begin(self._trained(params))

    def select_read_paths(self, paths: frozenset[str], stage_states: StageStates, step: int) -> frozenset[str]:
        trained = paths.difference(self.buffers)
        read_paths = self.inner.select_read_paths(trained, stage_states, step)
        return read_paths if self.inner.quiet(step) else read_paths | (paths - trained)

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        trained = self._trained(tree)
        buffers = {path: leaf for path, leaf in tree.items() if path not in trained}
        out, after = await self.inner.apply(trained, state, context)
        if not self.inner.quiet(context.step):
            for mean, paths in choose_averages(self.inner, frozenset(buffers), context):
                part = {path: leaf for path, leaf in buffers.items() if path in paths}
                # A mask may well be infinite: that is no overflow, and no reason to call the round void.
                quietly, rounds = context.replace(nonfinite=None), context.step // self.inner.period
                if part:  # from a fresh state, push-sum gives a convex combination of the neighbors' values
                    buffers |= (await performed(mean, part, mean.begin(part), rounds, quietly))[0]
        return {path: buffers[path] if path in buffers else out[path] for path in tree}, after

    def _trained(self, tree: Leaves) -> Leaves:
        buffers = {*self.buffers}
        return {path: leaf for path, leaf in tree.items() if path not in buffers}


def choose_averages(
    pipeline: Pipeline, paths: frozenset[str], context: Context
) -> Iterator[tuple[Pipeline, frozenset[str]]]:
    """Yield, for each mesh dim of a round of `pipeline`, its uncompressed average and the `paths` that it covers."""
    reducers = sorted(_find_reducers(pipeline), key=lambda each: each.consensus)  # who wants the mean has it
    along = {context.axis(each.axis, each.name): each for each in reducers}
    for axis, sent in pipeline.sent(paths, context).items():
        reducer = along.get(axis)
        if reducer is None or reducer.consensus:
            trusting = reducer is None or reducer.result == "mean"
            reducer = (average if trusting else median_avg)(axis=axis)
        yield chain(bucketize(device_cap=DEVICE_CAP), reducer), sent


def with_buffers(pipeline: Pipeline, buffers: Iterable[str]) -> Pipeline:
    """`pipeline` for a tree that has `buffers` in it: where it takes averages, it does no more than that to buffers."""
    names, averages = tuple(buffers), all(map(_averages, _find_reducers(pipeline)))
    more = any(
        stage.works_on == "parameters" or stage.loses or isinstance(stage, PushSum) for stage in pipeline.all_stages()
    )
    return WithBuffers(pipeline, names) if names and more and averages else pipeline


def _find_reducers(pipeline: Pipeline) -> list[Pipeline]:
    if pipeline.sends or isinstance(pipeline, PushSum):
        return [pipeline]
    return [reducer for child in pipeline.children() for reducer in _find_reducers(child)]


def _averages(reducer: Pipeline) -> bool:
    """Whether it takes an average, and not a sum or a copy."""
    if isinstance(reducer, PushSum):
        return True
    return reducer.result == "mean" or (reducer.consensus and reducer.result != "sum" and not reducer.copies)
