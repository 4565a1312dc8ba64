"""Python binding of the CPU kernel for the discrete cosine transform (dct.c)."""

from __future__ import annotations

from collections.abc import Callable
from ctypes import Structure, c_double, c_int64, c_void_p

import torch
from torch import Tensor

from ptcollect.kernels.dispatch import has_kernels
from ptcollect.kernels.library import declare, run_kernel
from ptcollect.kernels.pool import allocate
from ptcollect.kernels.row import Segments

_GRAIN = 1 << 17  # elements that are worth a thread
_MAX_SIDE = 512  # the eager code is faster beyond this, and for tiles of one element


class _Basis(Structure):
    _fields_ = (("matrix", c_void_p), ("size", c_int64), ("shift", c_double))


class _Dct(Structure):
    _fields_ = (*declare(c_void_p, "x out"), *declare(_Basis, "down across"), *declare(c_int64, "columns inverse"))


def try_dct(tiles: Tensor, get_basis: Callable[[int], tuple[Tensor, float]], *, inverse: bool) -> Tensor | None:
    """Return the 2D discrete cosine transform of each tile, or None if the CPU kernel does not apply.

    `tiles` has the shape (rows, columns, height, width). ``get_basis(n)`` returns the basis for length n, as
    `round_matrix` produces it. With `inverse`, the result is a view of one contiguous matrix in which the tiles lie
    side by side.
    """
    rows, columns, height, width = tiles.shape
    fits = tiles.is_cpu and tiles.dtype == torch.float32 and 1 < max(height, width) <= _MAX_SIDE
    if not fits or not has_kernels(tiles.device):
        return None
    x = (tiles if inverse else tiles.transpose(1, 2)).contiguous()
    if Segments([x]).addresses is None:
        return None
    out = allocate(x.numel(), x.dtype, x.device)
    bases = get_basis(height), get_basis(width)
    down, across = (_Basis(matrix.data_ptr(), len(matrix), shift) for matrix, shift in bases)
    job = _Dct(x.data_ptr(), out.data_ptr(), down, across, columns, inverse)
    if not run_kernel("dct", job, rows * columns, max(1, _GRAIN // (height * width))):
        return None
    return out.view(rows, height, columns, width).transpose(1, 2) if inverse else out.view(tiles.shape)
