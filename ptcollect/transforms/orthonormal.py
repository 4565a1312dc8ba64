"""Products and orthonormal bases with the same bits on every rank, whatever its CPU, GPU or number of threads.

Libraries add up a product in an order of their own, so that ranks which compute the same one may end with other last
bits, and their replicas drift apart. Here factors are cut to so few bits that float64 holds every sum of their products
exactly: then no order matters. All else is done number by number, which IEEE 754 defines.

Source: Demmel and Nguyen 2013, Fast reproducible floating-point summation; Ozaki et al. 2012, Error-free
transformations of matrix multiplication.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import get_step
from ptcollect.codecs.codec import Key, random_fractions
from ptcollect.foundation.leaves.events import record_use
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.profiling import trace_work


def group_paths(tree: Leaves, key: Callable[[Tensor], Hashable] = lambda _: None) -> list[list[str]]:
    """Group paths by dtype, device and `key`, so that each group takes one batched operation."""
    groups: dict[Hashable, list[str]] = {}
    for path, leaf in tree.items():
        groups.setdefault((leaf.dtype, leaf.device, key(leaf)), []).append(path)
    return list(groups.values())


def orthonormal(matrices: Leaves) -> Leaves:
    """Orthonormal columns that span those of each tall matrix, in its dtype; others where columns are dependent."""
    found: Leaves = {}
    for alike in group_paths(matrices, lambda matrix: matrix.shape[-1]):
        groups = group_paths({path: matrices[path] for path in alike}, Tensor.size)
        batches = [torch.stack([matrices[path].mT for path in paths]).double().flatten(0, -3) for paths in groups]
        for paths, rows in zip(groups, _orthonormalize(batches), strict=True):
            like = matrices[paths[0]]
            found |= zip(paths, rows.mT.to(like.dtype).contiguous().view(-1, *like.shape).unbind(), strict=True)
    return {path: found[path] for path in matrices}


def _orthonormalize(batches: list[Tensor]) -> list[Tensor]:
    """The same for the rows of float64 matrices that have equally many. Dependent rows are replaced by random ones."""
    if batches[0].is_meta:
        return batches
    first = _apply_cholesky(batches)
    if batches[0].is_cpu and not any(bool(dependent.any()) for _, dependent in first):  # a device does not ask
        return [rows for rows, _ in first]
    refilled = [
        torch.where(dependent.unsqueeze(-1), _draw_rows(rows.shape, rows.device), rows) for rows, dependent in first
    ]
    pairs = zip(first, _apply_cholesky(refilled), strict=True)
    return [torch.where(dependent.any(), again, rows) for (rows, dependent), (again, _) in pairs]


def _apply_cholesky(batches: list[Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Return the orthonormal rows of each batch by Cholesky QR, and which rows were dependent."""
    precisions = [(_EXACT - _log2(rows.shape[-1])) // 2 for rows in batches]
    batches = [
        _cut(x / _power(x).clamp_(min=2.0**-1022), 1.0, bits) for x, bits in zip(batches, precisions, strict=True)
    ]
    factors = _inverse_factor(torch.cat([rows @ rows.mT for rows in batches]))
    inverses, flags = (torch.split(each, list(map(len, batches))) for each in factors)
    return [
        (_cut(inverse, _power(inverse), _EXACT - _log2(rows.shape[-2]) - bits) @ rows, dependent)
        for rows, bits, inverse, dependent in zip(batches, precisions, inverses, flags, strict=True)
    ]


def draw_basis(label: str, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
    """Return uniform values in [-0.5, 0.5) on the CPU, which are the same on every rank for one `label`."""
    generator = Key(0, label, 0, 0).generator(torch.device("cpu"))
    return random_fractions(torch.empty(shape, dtype=dtype, device="cpu"), generator).sub_(0.5)


def _draw_rows(shape: torch.Size, device: torch.device) -> Tensor:
    """Return the same random rows on every rank and device."""
    rows = _draw_once(shape, device)
    record_use([] if rows.is_cpu else [rows])  # it may leave the cache while this stream reads it
    return rows


@functools.lru_cache(maxsize=128)
def _draw_once(shape: torch.Size, device: torch.device) -> Tensor:
    return draw_basis("basis", shape, torch.float32).to(device)  # it blocks, so that any stream may read the result


def _inverse_factor(gram: Tensor) -> tuple[Tensor, Tensor]:
    """The inverse of L in G = L L', and which rows depend on those before them: theirs are zeros."""
    count, size = gram.shape[-1], gram.diagonal(dim1=-2, dim2=-1).clone()
    left = torch.empty_like(size)
    # Gauss makes of [G, 1] what is L' and the inverse of L, but for the square roots of what is left on the diagonal.
    both = torch.cat((gram, torch.eye(count, dtype=gram.dtype, device=gram.device).expand_as(gram)), -1)
    for i in range(count):
        pivot = both[..., i, i]
        left[..., i] = torch.where(pivot <= size[..., i] * _DEPENDENT, torch.inf, pivot)
        factors = both[..., i + 1 :, i] / left[..., i, None]
        both[..., i + 1 :, :] -= factors.unsqueeze(-1) * both[..., i : i + 1, :]
    return both[..., count:] / left.sqrt().unsqueeze(-1), left.isinf() & size.isfinite()


_DEPENDENT = 2.0**-22
"""Share of a row's square below which what is left of it may be rounding."""

_ROUNDING = 2.0**-20
"""Share of the longest column below which another may be rounding errors of float32."""

_EXACT = 53
"""Bits of a whole number that float64 holds."""


def _log2(terms: int) -> int:
    """How many more bits than each of them a sum of so many numbers may have."""
    return (terms - 1).bit_length()


def _power(x: Tensor) -> Tensor:
    """For each row the power of two that its largest magnitude reaches."""
    return x.abs().amax(-1, keepdim=True).view(torch.int64).bitwise_and_(0x7FF << 52).view(torch.float64)


def _cut(x: Tensor, power: Tensor | float, bits: int) -> Tensor:
    """`x`, whose rows are below twice `power`, to so many bits below that."""
    shift = power * (1.5 * 2.0 ** (_EXACT - bits))  # so large that a sum with it has no smaller ones
    return (x + shift).sub_(shift)


def product(x: Tensor, matrix: Tensor) -> Tensor:
    """``x @ matrix`` in the dtype of `x`, float32 or float64, for a small matrix of float64."""
    trace_work("multiply", x.numel() * matrix.shape[1])
    if x.is_meta:
        return x.new_empty(*x.shape[:-1], matrix.shape[1])
    if x.dtype == torch.float64:  # there are no wider numbers in which sums would be exact
        return sum((x[..., i : i + 1] * row for i, row in enumerate(matrix)), x.new_zeros(()))
    right, shift = round_matrix(matrix)
    rows = x.reshape(-1, len(matrix))
    out = rows.new_empty(len(rows), matrix.shape[1])
    step = max(1, get_step(rows, _BLOCK) // len(matrix))  # stays in a cache
    for part, place in zip(torch.split(rows, step), torch.split(out, step), strict=True):
        left = part.double()
        shifts = _power(left) * shift
        place.copy_((left + shifts).sub_(shifts) @ right)
    return out.view(*x.shape[:-1], matrix.shape[1])


def round_matrix(matrix: Tensor) -> tuple[Tensor, float]:
    """Return `matrix` as `product` rounds it, and the shift of `_cut` that rounds the rows of the other factor."""
    bits = (_EXACT - _log2(len(matrix))) // 2
    return _cut(matrix, _power(matrix.reshape(1, -1)), bits), 1.5 * 2.0 ** (_EXACT - bits)


def unit_columns(matrix: Tensor) -> Tensor:
    """The columns of a thin matrix divided by their lengths; those of zeros, or of rounding errors, become zeros."""
    if matrix.is_meta:
        return matrix
    rows = matrix.mT.double()
    power = _power(rows)
    rows = rows / torch.where(power <= power.amax(-2, keepdim=True) * _ROUNDING, torch.inf, power)
    squares = _cut(rows, 1.0, (_EXACT - _log2(rows.shape[-1])) // 2).square_().sum(-1, keepdim=True)
    return rows.div_(torch.where(squares == 0, 1.0, squares).sqrt_()).mT.to(matrix.dtype).contiguous()


def round_factors(factors: Leaves) -> Leaves:
    """Round thin float32 matrices so that float64 holds their outer products exactly."""
    rounded = dict(factors)
    for paths in group_paths(factors, lambda factor: factor.shape[-1]):
        rows = [factors[path].flatten(0, -2) for path in paths]
        if rows[0].dtype != torch.float64 and not rows[0].is_meta:
            x = torch.cat(rows).double()
            pieces = torch.split(_cut(x, _power(x), (_EXACT - _log2(x.shape[1])) // 2), list(map(len, rows)))
            rounded |= {path: piece.view(factors[path].shape) for path, piece in zip(paths, pieces, strict=True)}
    return rounded


def write_outer(p: Tensor, q: Tensor, out: Tensor) -> None:
    """Write ``p @ q.mT`` to `out`, for factors from `round_factors`."""
    if out.is_meta:
        return
    if out.dtype == torch.float64:  # there are no wider numbers in which sums would be exact
        torch.mul(p[..., :1], q.mT[..., :1, :], out=out)
        for i in range(1, p.shape[-1]):
            out += p[..., i : i + 1] * q.mT[..., i : i + 1, :]
    elif not out.is_cpu:
        out.copy_(p @ q.mT)
    elif out.dim() == 3:
        for operands in zip(p, q, out, strict=True):
            write_outer(*operands)
    else:
        right, room = q.t().contiguous(), q.new_empty(max(1, _BLOCK // len(q)), len(q))  # stays in a cache
        for part, place in zip(torch.split(p, len(room)), torch.split(out, len(room)), strict=True):
            place.copy_(torch.mm(part, right, out=room[: len(part)]))


_BLOCK = 1 << 16  # numbers
