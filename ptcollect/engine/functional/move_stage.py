"""`Move`: the base class of the collectives that send blocks of rows between ranks, and how they are called."""

from __future__ import annotations

import functools
import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptcollect.codecs.codec import Codec
from ptcollect.engine.functional.stacked import map_along_axis
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtypes import has_fractions
from ptcollect.foundation.leaves.tree import Donated, Leaves
from ptcollect.foundation.options import Group, RunOptions
from ptcollect.foundation.state.layout import StageStates
from ptcollect.kernels.hop import Hop
from ptcollect.kernels.pool import allocate
from ptcollect.kernels.row import Row
from ptcollect.stages.comm.buckets import comm_for
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.requests import Packet
from ptcollect.stages.comm.wire import BucketSpec
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent
from ptcollect.transforms.compress import compress


class BlockSizes(NamedTuple):
    """The lengths of the blocks that a rank sends and receives, in rows or in bytes."""

    sent: Sequence[int]
    received: Sequence[int]

    def scale(self, factor: int) -> BlockSizes:
        """Return the lengths times `factor`."""
        return BlockSizes([length * factor for length in self.sent], [length * factor for length in self.received])


class Move(Pipeline):
    """Base class of the pipelines that cut each leaf into rows, and send blocks of them to other ranks."""

    sends = True
    selects = True
    _differentiates_parameters = True
    leafwise = True
    reports_residuals = False
    consensus = False

    def sent(self, paths: frozenset[str], context: Context) -> Sent:
        if context.structure and context.structure.dtensors:
            path = next(iter(context.structure.dtensors))
            raise PipelineError(
                f"{self.name}: leaf {path!r} is a DTensor; pass its .to_local(), or call .full_tensor()"
            )
        return context._route(paths, self.axis, self.name)

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        ranks = context._locate(self.axis, self.name).size
        rows = {path: self.split_leaf(path, leaf, ranks) for path, leaf in tree.items()}
        blocks = await self.count_rows(ranks, context)
        lossy = [path for path, leaf in rows.items() if _is_encoded(path, leaf, context)]
        exact = _group_leaves({path: leaf for path, leaf in rows.items() if path not in lossy})
        moves = [self._move_exactly(bucket, blocks, context) for bucket in exact]
        moves += [self._move_encoded(path, rows[path], blocks, context) for path in lossy]  # alone, to share no scale
        received = {path: leaf for leaves in await context.fork(moves) for path, leaf in leaves.items()}
        return Donated({path: self.join_rows(received[path]) for path in tree}), state

    async def _move_exactly(self, leaves: Leaves, blocks: BlockSizes, context: Context) -> Leaves:
        columns = [leaf.resolve_conj().resolve_neg().unsqueeze(-1).flatten(1) for leaf in leaves.values()]
        widths = [column.shape[1] for column in columns]
        if not any(widths):
            return {path: leaf.new_empty(sum(blocks.received), *leaf.shape[1:]) for path, leaf in leaves.items()}
        with torch.autocast("cpu", enabled=False):  # backward may run under autocast too
            table = columns[0].contiguous() if len(columns) == 1 else torch.cat(columns, dim=1)
        bucket = BucketSpec(next(iter(leaves)), tuple(leaves), widths)
        comm = comm_for(bucket, _view_as_bytes(table), context, self.axis, self.name)
        parts = (await self.send_table(table, blocks, comm)).split_with_sizes(widths, dim=1)
        return {
            path: part.reshape(len(part), *leaves[path].shape[1:]) for path, part in zip(leaves, parts, strict=True)
        }

    async def _move_encoded(self, path: str, rows: Tensor, blocks: BlockSizes, context: Context) -> Leaves:
        values = rows.resolve_conj().resolve_neg().contiguous()
        values = torch.view_as_real(values) if rows.is_complex() else values
        width = math.prod(values.shape[1:])
        comm = comm_for(BucketSpec(path, (path,), [width]), rows, context, self.axis, self.name)
        comm._may_be_unaligned = True

        elements = blocks.scale(width)
        sizes = BlockSizes(_count_bytes(elements.sent, comm.codec), _count_bytes(elements.received, comm.codec))
        data = await self.send_bytes(_encode_blocks(values.view(-1), elements.sent, comm), sizes, comm)
        decoded = allocate(sum(elements.received), values.dtype, values.device)
        if self.receives(comm.rank):
            _decode_blocks(data.split_with_sizes(sizes.received), decoded.split_with_sizes(elements.received), comm)
        else:
            decoded.zero_()
        decoded = decoded.view(sum(blocks.received), *values.shape[1:])
        return {path: torch.view_as_complex(decoded) if rows.is_complex() else decoded}

    async def send_table(self, table: Tensor, blocks: BlockSizes, comm: Comm) -> Tensor:
        """Send the rows of the contiguous matrix `table` exactly, and return those received, in new storage."""
        width = table.shape[1]
        data = await self.send_bytes(_view_as_bytes(table), blocks.scale(width * table.itemsize), comm)
        return data.view(table.dtype).view(sum(blocks.received), width)

    def move_stacked(self, path: str, leaf: Tensor, context: Context) -> Tensor:
        """Return the result without a codec, for a `leaf` whose first dim is the virtual rank."""
        ranks = context._locate(self.axis, self.name).size
        rows = torch.vmap(lambda own: self.split_leaf(path, own, ranks))(leaf)
        received = map_along_axis(self.send_stacked, rows, context, context.axis(self.axis, self.name))
        return torch.vmap(self.join_rows)(received).clone(memory_format=torch.contiguous_format)

    # What each collective defines.

    def receives(self, rank: int) -> bool:
        """Return whether any rank sends to `rank`."""
        return True

    def split_leaf(self, path: str, leaf: Tensor, ranks: int) -> Tensor:
        """Return the rows of `leaf` to send, along the first dim."""
        raise NotImplementedError

    def join_rows(self, rows: Tensor) -> Tensor:
        """Return the result that the received `rows` make up."""
        raise NotImplementedError

    async def count_rows(self, ranks: int, context: Context) -> BlockSizes:
        """Return the number of rows in each block. A codec encodes each block separately."""
        raise NotImplementedError

    async def send_bytes(self, data: Tensor, sizes: BlockSizes, comm: Comm) -> Tensor:
        """Send the blocks whose bytes are in `data`, and return those received, in new storage."""
        raise NotImplementedError

    def send_stacked(self, rows: Tensor) -> Tensor:
        """Return the rows that each virtual rank receives; see `map_along_axis`. The third dim has a rank's rows."""
        raise NotImplementedError

    def transpose(self) -> Move:
        """Return the move that sends every row back."""
        raise NotImplementedError


def _is_encoded(path: str, rows: Tensor, context: Context) -> bool:
    """Return whether the codec applies to a leaf. The number of rows must not matter, because it can differ by rank."""
    is_number = context.structure is not None and path in context.structure.numbers
    return context.codec is not None and has_fractions(rows) and 0 not in rows.shape[1:] and not is_number


def _group_leaves(tree: Leaves) -> list[Leaves]:
    """Return the leaves of `tree` by dtype and device."""
    buckets: defaultdict[tuple[torch.dtype, torch.device], Leaves] = defaultdict(dict)
    for path, leaf in tree.items():
        buckets[leaf.dtype, leaf.device][path] = leaf
    return list(buckets.values())


def _view_as_bytes(table: Tensor) -> Tensor:
    return table.as_strided((table.numel(),), (1,)).view(torch.uint8)  # a single element may have any stride


def _count_bytes(lengths: Sequence[int], codec: Codec) -> list[int]:
    return [codec.wire_bytes(length) if length else 0 for length in lengths]


def _encode_blocks(values: Tensor, lengths: Sequence[int], comm: Comm) -> Tensor:
    """Return the packets of the blocks of the flat `values`, one after another."""
    blocks = [block for block in values.split_with_sizes(lengths) if len(block)]
    packets = [comm.hop(Hop(Row.over(block), comm.dtype)).data for block in blocks]
    if not packets:
        return values.new_empty(0, dtype=torch.uint8)
    return packets[0] if len(packets) == 1 else torch.cat(packets)


def _decode_blocks(packets: Sequence[Tensor], blocks: Sequence[Tensor], comm: Comm) -> None:
    for data, block in zip(packets, blocks, strict=True):
        comm.accumulate(Packet(data, len(block)), Row.over(block), keep=0.0)


# The calls.


def find_pipeline(move: Move, codec: str | Codec | None, backward_codec: str | Codec | None) -> Pipeline:
    """Return `add_codecs` from a cache, because deriving a new pipeline's traits takes a fifth of a small call."""
    has_only_names = all(each is None or isinstance(each, str) for each in (codec, backward_codec))
    return (_share_pipeline if has_only_names else add_codecs)(move, codec, backward_codec)


@functools.lru_cache(maxsize=128)
def _share_pipeline(move: Move, codec: Any, backward_codec: Any) -> Pipeline:
    pipeline = add_codecs(move, codec, backward_codec)
    pipeline._traits.empty_calls_left = 0  # unrelated calls share it, so its first calls say nothing about any of them
    return pipeline


def add_codecs(move: Move, codec: str | Codec | None, backward_codec: str | Codec | None) -> Pipeline:
    """Return the pipeline that runs `move` with the codecs that a user has passed."""
    if codec is None and backward_codec is None:
        return move
    pipeline = compress(codec, backward_codec=backward_codec)(move)
    if pipeline.stateful:
        raise PipelineError(
            f"{move.name}(codec=...): expected a codec without a step count, got {codec!r}, which would draw the same "
            'random numbers in every call; use one such as "sqrt8"'
        )
    return pipeline


def run_move(pipeline: Pipeline, tree: Any, group: Group | None, differentiable: bool | None) -> Any:
    """Call the result of `add_codecs` on `tree`."""
    options = RunOptions(group=group)
    if differentiable is not None:
        options["differentiable"] = differentiable
    with torch.autocast("cpu", enabled=False):  # its `cat` and `stack` reject the other 16-bit dtype
        return pipeline(tree, **options)
