"""Products of gradient matrices, or stacks of them, with the thin factors of `low_rank`."""

from __future__ import annotations

import torch
from torch import Tensor

from ptcollect.foundation.leaves.finite import all_finite
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals import cut, flatten_tensors
from ptcollect.kernels.pool import allocate
from ptcollect.transforms.orthonormal import group_paths

_ALIGNMENT = 64  # bytes
_SHRINK = 2.0**-20  # keeps the product with a unit vector of up to 2**40 elements finite


def project(matrices: Leaves, bases: Leaves, *, transposed: bool = False) -> Leaves:
    """Return ``M @ B`` or ``M.mT @ B`` for orthonormal bases B. For finite M, overflow is clamped to a finite value."""

    def multiply(paths: list[str], factor: float) -> tuple[Tensor, list[Tensor]]:
        rows = _transpose_bases({path: bases[path] for path in paths}, factor)
        products = [_multiply(matrices[path], rows[path], transposed=transposed) for path in paths]
        return flatten_tensors(products), products

    out: Leaves = {}
    for paths in group_paths(matrices):
        # On a device, finding out whether there is an overflow would block the host.
        careful = matrices[paths[0]].device.type not in ("cpu", "meta")
        if not careful:
            flat, products = multiply(paths, 1.0)
        if careful or not all_finite(flat):
            flat, products = multiply(paths, _SHRINK)
            limit = torch.finfo(flat.dtype).max * _SHRINK
            flat = flat.clamp(-limit, limit).add_(flat, alpha=0).div_(_SHRINK)  # 0 times infinity is NaN
        out |= zip(paths, cut(flat, products), strict=True)
    return {path: out[path] for path in matrices}


def _transpose_bases(bases: Leaves, factor: float) -> Leaves:
    """Return ``factor * B.mT`` for each basis B, contiguous and aligned, in one operation for each shape."""
    rows: Leaves = {}
    for paths in group_paths(bases, Tensor.size):
        stack = torch.stack([bases[path] for path in paths]).mT
        scaled = torch.mul(stack, factor, out=stack.new_empty(stack.shape))
        rows |= zip(paths, map(_align, scaled.unbind()), strict=True)
    return rows


def _multiply(matrix: Tensor, rows: Tensor, *, transposed: bool) -> Tensor:
    # MKL is 4 to 12 times faster with the basis stored by columns, and on the left of a transposed product.
    left, right = (rows, _align(matrix)) if transposed else (_align(matrix), rows.mT)
    product = torch.matmul(left, right, out=left.new_empty(*left.shape[:-1], right.shape[-1]))  # `out` avoids autocast
    return product.mT if transposed else product


def subtract_outer(matrix: Tensor, p: Tensor, q: Tensor, out: Tensor) -> None:
    """Write ``matrix - p @ q.mT`` to `out`. Its last bits may differ between machines."""
    add_product = torch.addmm if matrix.dim() == 2 else torch.baddbmm
    place = out if out.shape == matrix.shape else out.view(matrix.shape)
    add_product(matrix, _align(p), _align(q).mT, alpha=-1, out=place)


def _align(x: Tensor) -> Tensor:
    """Return `x`, copied if necessary so that it is aligned to 64 bytes.

    The last bits of a product depend on the alignment of its factors, and a view of DDP's bucket can have any offset.
    """
    if x.is_meta or x.storage_offset() * x.itemsize % _ALIGNMENT == 0:
        return x
    return allocate(x.numel(), x.dtype, x.device).view(x.shape).copy_(x)
