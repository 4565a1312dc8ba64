"""`reduce_scatter` and `gather_shards`: the two halves of a mean, between which each rank works on its own rows."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from ptcollect.codecs.arithmetic import divide
from ptcollect.codecs.cast import SATURATED, Saturating
from ptcollect.codecs.padding import fit_row
from ptcollect.foundation.axis_names import AxisName, read_axis
from ptcollect.foundation.leaves.dtypes import flat_values, from_flat, has_fractions
from ptcollect.foundation.leaves.tree import Leaves, Parts
from ptcollect.foundation.state.layout import StageStates
from ptcollect.foundation.torch_internals import copy_each, zero_each
from ptcollect.foundation.value import refuse_tree
from ptcollect.reducers.between_shards import gather_at_once, sum_own_row
from ptcollect.reducers.factory import name_op
from ptcollect.reducers.shard_rows import join_padded, join_rows, list_widths, run_by_columns, write_shards
from ptcollect.stages.comm.bucket_io import Bucket
from ptcollect.stages.comm.buckets import reduce_buckets
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context
from ptcollect.stages.hints import EngineHints
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent


def reduce_scatter(op: str = "mean", *, axis: AxisName = None) -> Pipeline:
    r"""Average over the ranks, and give each rank only its own rows of the mean. Its other rows become zero.

    .. math:: y_r[i] = \begin{cases} \frac{1}{n} \sum_s x_s[i] & \text{if } \lfloor i / \lceil m/n \rceil \rfloor = r \\
        0 & \text{otherwise} \end{cases}

    A leaf may have any number of rows m, and a scalar is one row. `own_shard` returns this rank's rows. Short shards
    are sent padded. On several nodes of equal size, each node first sums without compression, and sends only that sum.

    NaN and Inf reach only the owner of their row. To skip such a step on all ranks, put `skip_nonfinite` first. To clip
    by the norm of the whole mean, append ``clip_by_global_norm(max_norm, parts="*")``.

    Args:
        op: ``"mean"`` or ``"sum"``.
        axis: the mesh dim to reduce over, or a tuple of dims; ``None`` where the group has one dimension.

    Returns:
        A Pipeline whose result differs between ranks. Followed by `gather_shards`, it gives all ranks the whole mean.

    Raises:
        ValueError: `op` is unknown.

    Source: ``jax.lax.psum_scatter``; Rajbhandari et al. 2020, ZeRO, arXiv:1910.02054, section 7.2.

    >>> import torch, ptcollect as pc
    >>> grads = [torch.tensor([1.0, 2.0, 3.0]), torch.tensor([3.0, 4.0, 5.0])]
    >>> pc.simulate(pc.reduce_scatter(), grads).trees
    [tensor([2., 3., 0.]), tensor([0., 0., 4.])]
    """
    refuse_tree("reduce_scatter", "op", op := name_op(op), "reduce_scatter()")
    if op not in ("mean", "sum"):
        raise ValueError(f'reduce_scatter(op): expected "mean" or "sum", got {op!r}')
    return ScatterRows(op, read_axis("reduce_scatter", axis))


def gather_shards(*, axis: AxisName = None) -> Pipeline:
    r"""Give every rank all rows of each leaf, each row from the rank that owns it in `reduce_scatter`.

    .. math:: y[i] = x_r[i], \qquad r = \lfloor i / \lceil m/n \rceil \rfloor

    It takes leaves of the whole shape, and reads only this rank's rows, so pass a shard through `pad_shard` first.
    With a codec, the owner also gets the decoded rows. On several nodes of equal size, a shard enters each node once.

    Do not compress the weights themselves, because a step is usually smaller than the codec's error. Update a float32
    copy of the shard, gather its difference from the weights, and add that on all ranks.

    Args:
        axis: the mesh dim to gather over, or a tuple of dims; ``None`` where the group has one dimension.

    Returns:
        A Pipeline whose result is bitwise identical on all ranks.

    Source: Rajbhandari et al. 2020, ZeRO, arXiv:1910.02054, section 7.2.

    >>> import torch, ptcollect as pc
    >>> updates = [torch.tensor([2.0, 3.0, 0.0]), torch.tensor([0.0, 0.0, 4.0])]
    >>> pc.simulate(pc.gather_shards(), updates).trees
    [tensor([2., 3., 4.]), tensor([2., 3., 4.])]
    """
    return GatherRows(read_axis("gather_shards", axis))


class _Half(Pipeline):
    """Base class of the reducers in which each rank owns some rows of every leaf."""

    sends = leafwise = is_half = True
    same_peers = "on_one_node"
    result = "other"
    engine_hints = EngineHints(takes_scaled=True, takes_large_buckets=True)
    _differentiates_parameters = True
    _only_copies = False

    def sent(self, paths: frozenset[str], context: Context) -> Sent:
        return context._route(paths, self.axis, self.name)

    def together(self, tree: Leaves, context: Context) -> Parts | None:
        return context.wire.group_paths(tree, None, context.call.links.streamed)

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        context.call.halved.symmetric_difference_update(tree)
        out = await reduce_buckets(tree, context, self.axis, self.name, self._run_bucket, copies=self._only_copies)
        return out, state

    async def _run_bucket(self, bucket: Bucket) -> Leaves:
        matrices = {path: _make_matrix(leaf, bucket) for path, leaf in bucket.leaves.items()}
        await run_by_columns(matrices, bucket.comm, self._overwrite)
        if bucket.context.nonfinite is not None:
            bucket.context.nonfinite.look_at_leaves(matrices)
        return {path: from_flat(matrices[path].view(-1), leaf) for path, leaf in bucket.leaves.items()}

    async def _overwrite(self, matrices: Leaves, comm: Comm) -> None:
        """Replace the contiguous `matrices` with their results."""
        raise NotImplementedError(f"{type(self).__qualname__}._overwrite")


def _make_matrix(leaf: Tensor, bucket: Bucket) -> Tensor:
    """Return the rows of `leaf` as a real, contiguous matrix that may be overwritten."""
    flat = flat_values([leaf]).resolve_neg()
    flat = flat.to(flat.dtype if has_fractions(leaf) else bucket.comm.dtype, copy=not bucket.donated)
    return flat.contiguous().view(len(leaf) if leaf.ndim else 1, -1)


@dataclass(frozen=True, repr=False)
class ScatterRows(_Half):
    """The pipeline that `reduce_scatter` returns."""

    name = "reduce_scatter"

    op: str = "mean"
    axis: AxisName = None

    @property
    def result(self) -> str:  # type: ignore[override]
        return self.op

    async def _overwrite(self, matrices: Leaves, comm: Comm) -> None:
        leaves, is_mean = list(matrices.values()), self.op == "mean"
        comm.codec, padding = fit_row(comm.codec, list_widths(leaves, comm.size))
        ranks, divisor = tuple(range(comm.size)), comm.size if is_mean else 1
        shard = await sum_own_row(join_padded(leaves, comm.size, padding), comm, ranks, divisor)
        if is_mean and comm._wire.codec is not None and leaves[0].dtype in SATURATED:
            shard = Saturating(leaves[0].dtype).cast(shard)
        zero_each(leaves)
        write_shards(leaves, comm.rank, padding.split(shard))


@dataclass(frozen=True, repr=False)
class GatherRows(_Half):
    """The pipeline that `gather_shards` returns."""

    name = "gather_shards"
    consensus = _only_copies = True

    axis: AxisName = None

    def _show(self, field: str, value: object) -> str:
        return f"{field}={super()._show(field, value)}"

    async def _overwrite(self, matrices: Leaves, comm: Comm) -> None:
        rows = {path: join_rows([matrix], comm.size) for path, matrix in matrices.items()}
        await gather_at_once(rows, comm, by_node=True)
        padded = {path: matrix.view(-1) for path, matrix in matrices.items() if len(matrix) % comm.size}
        copy_each(list(padded.values()), [rows[path].view(-1)[: len(flat)] for path, flat in padded.items()])


class GatherDividedRows(GatherRows):
    """Gathers the shards and divides them by the number of ranks: the transpose of ``reduce_scatter("mean")``."""

    async def _overwrite(self, matrices: Leaves, comm: Comm) -> None:
        await super()._overwrite(matrices, comm)
        for matrix in matrices.values():
            divide(matrix, comm.size)
