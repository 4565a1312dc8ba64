"""`ResultPackets`: the encoded result of a reducer inside ``shard()``, kept so that a node can share it undecoded."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ptcollect.codecs.codec import Codec
from ptcollect.codecs.stacks import ALIGNMENT, can_join_packets, has_gpu_kernel

_MAX_LAUNCHES = 16  # for decoding a bucket on a GPU; more can cost the host more time than the smaller messages save


class ResultPackets:
    """Collects the packets that make up the reduced shard of a bucket, in place of their decoded values.

    The ranks of a node reduce equally long shards with the same reducer, so their packets have the same layout. Every
    decision here depends only on values that these ranks share.

    Args:
        numel: the number of elements in a shard.
        shards: the number of shards in the bucket.
        decoded_bytes: the size of a shard's message if it is sent decoded.
    """

    codec: Codec
    """The codec that decodes the packets; set if `is_used`."""

    def __init__(self, numel: int, shards: int, decoded_bytes: int) -> None:
        self._numel, self._shards, self._decoded_bytes = numel, shards, decoded_bytes
        self.is_used = False
        """Whether the reducer leaves its result here. Otherwise it decodes the result."""
        self.widths: list[int] = []
        """The number of elements in each packet."""
        self.is_stack = False
        """Whether the packets of all shards are decoded together, as the rows of one matrix."""
        self._nbytes = 0
        self._packets: dict[int, Tensor] = {}  # by the position of their first element

    def choose_layout(self, codec: Codec, widths: Sequence[int], *, in_stream: bool) -> None:
        """Set `is_used` if a result that consists of packets of `widths` elements, in this order, is worth keeping."""
        if sum(widths) != self._numel:  # the reducer has padded the shard
            return
        bytes_by_width = {width: count_aligned_bytes(codec, width) for width in set(widths)}
        self._nbytes = sum([bytes_by_width[width] for width in widths])
        if self._nbytes >= self._decoded_bytes:
            return
        is_stack = in_stream and len(bytes_by_width) == 1 and can_join_packets(codec, widths[0])
        if in_stream and not is_stack and (not has_gpu_kernel(codec) or self._shards * len(widths) > _MAX_LAUNCHES):
            return
        self.codec, self.widths, self.is_stack = codec, list(widths), is_stack
        self.is_used = True

    def keep(self, start: int, data: Tensor, codec: Codec) -> None:
        """Keep `data`: the packet whose first element is at `start`, or all packets of the shard without gaps."""
        self._packets[start], self.codec = data, codec

    def join(self, device: torch.device) -> Tensor:
        """Release the packets, and return them as one message, each padded to `count_aligned_bytes`."""
        kept, self._packets = self._packets, {}
        if device.type == "meta":  # `plan` does not run the reducer for every bucket
            return torch.empty(self._nbytes, dtype=torch.uint8, device=device)
        packets = [kept[start] for start in sorted(kept)]
        if len(packets) == 1:
            rows = packets[0].view(len(self.widths), -1)
            gap = -rows.shape[1] % ALIGNMENT
            return (torch.nn.functional.pad(rows, (0, gap)) if gap else rows).view(-1)
        gaps = [-size % ALIGNMENT for size in map(Tensor.numel, packets)]
        if any(gaps):
            zeros = packets[0].new_zeros(sum(gaps)).split_with_sizes(gaps)
            packets = [part for pair in zip(packets, zeros, strict=True) for part in pair]
        return torch.cat(packets)


def count_aligned_bytes(codec: Codec, width: int) -> int:
    """Return the size of a packet of `width` elements, with the padding that aligns the next for NCCL and codecs."""
    size = codec.wire_bytes(width)
    return size + -size % ALIGNMENT
