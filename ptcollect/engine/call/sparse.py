"""Running a pipeline on sparse gradients.

The ranks exchange their row indices. The rows that any rank has form a small dense leaf, which passes through the
pipeline's maps and reducers. It bypasses compression and error feedback, whose state needs a fixed shape.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from ptcollect.codecs.cast import Cast
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.sparse import build_sparse, split_sparse
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import gather_numbers, make_control_comm
from ptcollect.stages.pipeline import Pipeline


@dataclass(frozen=True, repr=False)
class WithSparse(Pipeline):
    """Applies `inner` to a tree that may have sparse leaves. They are sparse in the result too."""

    inner: Pipeline

    def __repr__(self) -> str:
        return repr(self.inner)

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        paths = [path for path, leaf in tree.items() if leaf.is_sparse]
        if not paths:
            return await self.inner.apply(tree, state, context)
        sent = self.inner.sent(frozenset(paths), context)
        compact, rows = type(tree)(tree), {}
        for path in paths:
            own_rows, values = split_sparse(tree[path])
            rows[path] = own_rows
            for axis, place in context.axes.items():
                if place.size > 1 and path in sent.get(axis, ()):
                    rows[path] = await _unite_rows(rows[path], make_control_comm(context, axis, "sparse rows"))
            compact[path] = values.new_zeros((len(rows[path]), *values.shape[1:]))
            compact[path][torch.searchsorted(rows[path], own_rows)] = values
        out, state = await _insert_bypasses(self.inner, frozenset(paths)).apply(compact, state, context)
        return type(out)(out | {path: build_sparse(rows[path], out[path], tree[path].shape) for path in paths}), state


async def _unite_rows(rows: Tensor, control: Comm) -> Tensor:
    """Return the sorted union of all ranks' `rows`."""
    counts = await gather_numbers([len(rows)], control)
    comm = control.replace(codec=Cast(torch.int64), dtype=torch.int64, device=rows.device, control=False)
    expected = {peer: int(count) for peer, (count,) in enumerate(counts) if peer != comm.rank}
    packets = await comm.exchange(send=dict.fromkeys(expected, comm.encode(rows)), recv=expected)
    union: Tensor = torch.unique(torch.cat([rows, *(comm.decode(each) for each in packets.values() if each.numel)]))
    return union


def _insert_bypasses(pipeline: Pipeline, paths: frozenset[str]) -> Pipeline:
    if pipeline.wrapper is not None or pipeline.is_half:
        return _Bypass(pipeline, paths)
    children = [_insert_bypasses(child, paths) for child in pipeline.children()]
    return pipeline.with_children(children) if children else pipeline


@dataclass(frozen=True, repr=False)
class _Bypass(Pipeline):
    """Runs the pipeline `inner`, bypassing its compression for the sparse gradients `paths`."""

    inner: Pipeline
    paths: frozenset[str]

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        sparse = {path: leaf for path, leaf in tree.items() if path in self.paths}
        if not sparse:
            return await self.inner.apply(tree, state, context)
        lossless = _strip_compression(self.inner, next(iter(sparse)))
        dense: Leaves = type(tree)({path: leaf for path, leaf in tree.items() if path not in sparse})
        dense, state = await self.inner.apply(dense, state, context)
        sparse, _ = await lossless.apply(sparse, lossless.begin({}), context)
        return {path: sparse[path] if path in sparse else dense[path] for path in tree}, state


def _strip_compression(pipeline: Pipeline, path: str) -> Pipeline:
    children = [_strip_compression(child, path) for child in pipeline.children()]
    if (stage := pipeline.wrapper) is not None:
        if stage.engine_hints.skips_sparse or (stage.reports_residuals and not stage.sends):
            return children[0]
        supported = not stage.stateful
    elif pipeline.is_half:  # the compact rows would have other owners
        supported = False
    else:
        supported = bool(children) or pipeline.leafwise or not pipeline.sequence()
    if not supported:
        raise PipelineError(
            f"the gradient of {path!r} is sparse, and {pipeline.as_typed} needs dense gradients for this parameter; "
            f'send it through a separate reducer, as in partition({{"{path}": ring_reduce(), "*": pipeline}}), or use '
            "Embedding(sparse=False)"
        )
    return pipeline.with_children(children) if children else pipeline
