"""Choose how a reducer reads a bucket, and where and when its result is written.

No choice changes a result or a residual. They differ in their passes over memory, and in their peak memory.

- To *pack* a bucket is to copy its leaves into one flat buffer, which the reducer overwrites. That always works.
- With *direct access*, the codec reads the leaves where they are, and decodes into the result's own memory.
- A codec is *fused* if it has a kernel for `Codec.hop`. Otherwise it runs as *eager* torch operations.
- A *donated* leaf may be overwritten at once.
- A *deferred* write is run by the adapter when the step has ended. Until then, only the encoded result takes memory.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from ptcollect.codecs.cast import Cast
from ptcollect.codecs.sparse import _TopK
from ptcollect.kernels.dispatch import has_kernels
from ptcollect.kernels.row import are_addressable
from ptcollect.stages.comm.bucket_data import BucketData
from ptcollect.stages.comm.chunk import Access
from ptcollect.stages.comm.comm import PACKED, Destination, Output

KERNEL_DTYPES = (torch.float32, torch.bfloat16)
"""The dtypes of the leaves that kernels read and write."""
MIN_IN_PLACE_BYTES = 1 << 20
"""Copying a smaller leaf into a flat buffer costs less than an operation of its own in a group of all-reduces."""
_MIN_UNPACKED = 1 << 18  # elements; a smaller bucket is packed within a cache, which costs almost nothing
_NOT_ACCELERATORS = ("cpu", "meta")
_UNCOMPRESSED = Cast(torch.float32)


def choose_output(bucket: BucketData, access: Access) -> Output:
    """Return the `Output` for `bucket`, which has taken its old residuals. The first case that applies wins."""
    if access is Access.IN_PLACE and _suits_backend_sum(bucket):
        return Output(Destination.BACKEND_SUM)

    comm, residuals, first_leaf = bucket.comm, bucket.context.residuals, bucket.tensors[0]
    is_fused = comm.codec.fused_format is not None
    can_hold_residual = residuals is not None and _can_leaves_hold_residual(bucket)
    # topk has no kernel and cannot defer its result. On a device, holding its residual in the leaves is thus the only
    # way to save a buffer, which is worth it for small buckets too.
    saves_device_buffer = can_hold_residual and not first_leaf.is_cpu and isinstance(comm.codec, _TopK)
    if not (is_fused or bucket.numel >= _MIN_UNPACKED or saves_device_buffer):
        return PACKED

    has_cpu_kernels = first_leaf.is_cpu and has_kernels(comm.device)
    if not _can_access_directly(bucket, has_cpu_kernels):
        return PACKED
    packs_in_kernel = has_cpu_kernels and not is_fused and _gains_from_packing_kernel(bucket)
    if not (packs_in_kernel or saves_device_buffer or _gains_from_direct_access(bucket, has_cpu_kernels)):
        return PACKED

    if can_hold_residual and (writes := _claim_old_residuals(bucket)) is not None:
        return Output(Destination.LEAVES_AFTER_RESIDUAL, writes, packs_in_kernel)
    rounds_in_kernel = has_cpu_kernels and bucket._records_rounding
    if bucket.donated:
        return Output(Destination.LEAVES, None, packs_in_kernel, rounds_in_kernel)
    if _can_defer_write(bucket, has_cpu_kernels):
        return Output(Destination.LEAVES, bucket.context.deferred, packs_in_kernel, rounds_in_kernel)
    return Output(Destination.NEW_TENSORS, None, packs_in_kernel, rounds_in_kernel)


def _suits_backend_sum(bucket: BucketData) -> bool:
    """Return whether the backend should sum the leaves themselves, in a group of all-reduces.

    All ranks must agree on this, so it must not depend on strides or donation.
    """
    comm, context, dtype = bucket.comm, bucket.context, bucket.tensors[0].dtype
    if comm.device.type in _NOT_ACCELERATORS:
        return False
    if context.nonfinite is not None or context.residuals is not None:  # this path can neither check nor add anything
        return False
    is_sent_unchanged = dtype in KERNEL_DTYPES and comm.codec == Cast(dtype)
    return is_sent_unchanged and max(bucket.sizes) * dtype.itemsize >= MIN_IN_PLACE_BYTES


def _can_leaves_hold_residual(bucket: BucketData) -> bool:
    """Return whether the new residual may be written over the leaves, until the step is known to be finite."""
    residuals = bucket.context.residuals
    if residuals is None or residuals.reuse is None:  # only an adapter that owns the state can move it out again
        return False
    has_own_memory = bucket._residual is not None  # a `SpanResidual`
    has_dtype_of_residual = bucket.tensors[0].dtype == bucket.comm.dtype
    return bucket.donated and has_dtype_of_residual and not has_own_memory


def _can_access_directly(bucket: BucketData, has_cpu_kernels: bool) -> bool:
    """Return whether the dtype and the memory layout of the leaves allow direct access."""
    comm = bucket.comm
    # A tiny bucket is padded, and one on a stream is cut, with flat views. A leaf in channels_last has none.
    needs_flat_views = bucket.numel < comm.size or comm._in_stream
    can_transpose = has_cpu_kernels and not needs_flat_views  # only the CPU kernels read channels_last
    return bucket.tensors[0].dtype in KERNEL_DTYPES and are_addressable(bucket.tensors, channels_last=can_transpose)


def _gains_from_packing_kernel(bucket: BucketData) -> bool:
    """Return whether a CPU kernel should copy uncompressed leaves straight into their packets.

    That merges the copy into a flat buffer with the copy into shared memory, and with a transposition.
    """
    if bucket.comm.codec != _UNCOMPRESSED:
        return False
    leaves = bucket.tensors
    if bucket.donated and bucket.allocate_packet is None:  # one contiguous leaf is then sent without any copy
        return len(leaves) > 1 or not leaves[0].is_contiguous()
    return True


def _gains_from_direct_access(bucket: BucketData, has_cpu_kernels: bool) -> bool:
    """Return whether direct access saves time or memory. Eager code needs temporaries, so it gains less."""
    comm, codec = bucket.comm, bucket.comm.codec
    is_accelerator, is_deferred = comm.device.type not in _NOT_ACCELERATORS, bucket.context.deferred is not None
    # On a device, the temporaries of eager code take less memory than the decoded results of all buckets.
    defers_on_device = is_accelerator and is_deferred
    if codec.fused_format is not None:
        # Without its kernel, a fused codec runs eagerly too. Donated leaves then serve as its working memory.
        return bucket.donated or defers_on_device or has_cpu_kernels or has_kernels(comm.device)
    if defers_on_device:  # memory is scarce there, so this also holds for the codecs that opt out of `_decodes_late`
        return codec._has_block_layout or codec._decodes_late
    return is_deferred and has_cpu_kernels and codec._decodes_late  # `_can_defer_write` needs the kernels too


def _claim_old_residuals(bucket: BucketData) -> list[Callable[[], None]] | None:
    """Reserve the old residuals for an update in place, and return the list of writes that commits it, or None."""
    residuals, old = bucket.context.residuals, bucket._old_residuals
    if residuals is None or residuals.reuse is None or not old:
        return None
    if not all(map(Tensor.is_contiguous, bucket.tensors)):  # in channels_last, the residual would be transposed twice
        return None
    # The adapter no longer owns residuals that the user has been given, for example by `state_dict()`.
    return residuals.reuse.deferred if residuals.reuse.owns(bucket._name_items(old).values()) else None


def _can_defer_write(bucket: BucketData, has_cpu_kernels: bool) -> bool:
    """Return whether the result may stay encoded, and be decoded into the leaves at the end of the step."""
    residuals = bucket.context.residuals
    if bucket.context.deferred is None:
        return False
    if residuals is not None and bucket._rounds_result:
        # The write must then add its rounding error to the residual, which only the CPU kernel does. A residual that
        # is stored in another format has been converted by then.
        return has_cpu_kernels and bucket._records_rounding and residuals.kept_as is None
    # On a CPU, only the kernels decode into several leaves without a temporary of the bucket's size.
    return has_cpu_kernels or bucket.comm.device.type not in _NOT_ACCELERATORS
