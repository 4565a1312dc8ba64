"""Accumulation dtypes, and conversions between leaves and the flat tensors that reducers work on."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.torch_internals import copy_each, cut, flatten_tensors
from ptcollect.foundation.torch_internals.func import in_transform

_ACCUMULATION = {
    **dict.fromkeys((torch.float64, torch.complex128), torch.float64),
    **dict.fromkeys((torch.float32, torch.float16, torch.bfloat16, torch.complex64, torch.complex32), torch.float32),
    **dict.fromkeys((torch.float8_e4m3fn, torch.float8_e5m2), torch.float32),
    **dict.fromkeys((torch.float8_e4m3fnuz, torch.float8_e5m2fnuz), torch.float32),
    **dict.fromkeys((torch.int8, torch.int16, torch.int32, torch.int64), torch.int64),
    **dict.fromkeys((torch.uint8, torch.uint16, torch.uint32), torch.int64),
}


def accumulation_dtype(dtype: torch.dtype, path: str) -> torch.dtype:
    """The dtype in which leaves of `dtype` are summed: float32 at least, int64 for integers, real for complex.

    Raises:
        PipelineError: `dtype` has no mean (bool, uint64, packed types).
    """
    try:
        return _ACCUMULATION[dtype]
    except KeyError:
        fix = "convert it first, for example leaf.to(torch.float32)"
        if dtype == torch.bool:
            fix = 'pass leaf.long() for a count or leaf.float() for a fraction, or use all_reduce("max") for "any"'
        raise PipelineError(f"leaf {path!r} has dtype {dtype}, which cannot hold a sum or a mean; {fix}") from None


def require_means(leaves: Mapping[str, Tensor]) -> None:
    """Raise the error of `accumulation_dtype` for the first of `leaves` whose dtype has no mean."""
    for path, leaf in leaves.items():
        if leaf.dtype not in _ACCUMULATION:
            accumulation_dtype(leaf.dtype, path)


def has_fractions(leaf: Tensor) -> bool:
    """Return whether `leaf` has a floating-point or complex dtype."""
    return leaf.is_floating_point() or leaf.is_complex()


def select_floating(tree: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the floating-point and complex leaves. The others are counters, which stages do not scale."""
    # The test is inlined, because a call per leaf and step would make up a fifth of the total.
    return {path: leaf for path, leaf in tree.items() if leaf.is_floating_point() or leaf.is_complex()}


def wide_zeros(tree: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return zeros in the shape of each leaf, in the dtype used for state (at least float32)."""
    return {path: torch.zeros(x.shape, dtype=wide_dtype(x.dtype), device=x.device) for path, x in tree.items()}


def make_divisor(number: float, like: Tensor) -> float | Tensor:
    """Return `number` as a divisor for `like` that gives bitwise identical quotients on every device.

    CUDA divides by a Python number through its reciprocal, which is exact only for powers of two.
    """
    if like.is_cpu or like.dtype not in (torch.float32, torch.float64) or math.frexp(number)[0] == 0.5:
        return number
    return like.new_full((), number)


def wide_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of at least float32 precision that represents a floating-point or complex `dtype` exactly."""
    return torch.promote_types(dtype, torch.float32) if dtype.itemsize > 1 else torch.float32


def has_little_range(dtype: torch.dtype) -> bool:
    """Return whether gradients can underflow in `dtype`, so that it needs loss scaling: float16 and float8."""
    return (dtype.is_floating_point or dtype.is_complex) and torch.finfo(dtype).smallest_normal > 2.0**-100


def flat_view(leaf: Tensor) -> Tensor | None:
    """Return a 1-D real view of `leaf`, or None if flattening it would need a copy."""
    if not leaf.is_contiguous() or leaf.is_conj() or leaf.is_neg():
        return None
    real = torch.view_as_real(leaf) if leaf.is_complex() else leaf
    return real.as_strided((real.numel(),), (1,))  # a single number is contiguous whatever its stride says


def flat_copy(leaf: Tensor, flat: Tensor, plus: Tensor | None = None, *, alpha: float = 1.0) -> None:
    """Fill the 1-D real tensor `flat` with ``leaf + alpha * plus``, in row-major order."""
    real = _real(leaf)
    if plus is None:
        flat.view(real.shape).copy_(real)
    else:
        torch.add(real, _real(plus), alpha=alpha, out=flat.view(real.shape))


def _real(leaf: Tensor) -> Tensor:
    plain = leaf.resolve_conj().resolve_neg()
    return torch.view_as_real(plain) if plain.is_complex() else plain


def flat_values(leaves: list[Tensor]) -> Tensor:
    """Concatenate `leaves` of one dtype into a 1-D real tensor. For a single leaf, the result may be a view."""
    if leaves[0].is_complex():
        return torch.cat([torch.view_as_real(leaf.resolve_conj()).reshape(-1) for leaf in leaves])
    return flatten_tensors(leaves)


def split_flat(flat: Tensor, like: list[Tensor]) -> list[Tensor]:
    """Split a result of `flat_values` into tensors with `like`'s shapes, dtypes and strides, as views if possible."""
    if like[0].is_complex():
        rows = torch.split(flat, [flat_numel(leaf) for leaf in like])
        return [from_flat(row, leaf) for row, leaf in zip(rows, like, strict=True)]
    views = cut(flat, like)
    return [v if leaf.is_contiguous() else with_strides(v, leaf) for v, leaf in zip(views, like, strict=True)]


def view_rows_like(rows: Sequence[Tensor], like: list[Tensor]) -> list[Tensor]:
    """Return views of the 1-D real tensors `rows` in the shapes of `like`, as complex tensors if `like` is complex."""
    if like[0].is_complex():
        return [torch.view_as_complex(row.view(*leaf.shape, 2)) for row, leaf in zip(rows, like, strict=True)]
    return [row if leaf.dim() == 1 else row.view(leaf.shape) for row, leaf in zip(rows, like, strict=True)]


def flat_numel(leaf: Tensor) -> int:
    """Return the number of real values in `leaf`; a complex element counts as two."""
    return leaf.numel() * (2 if leaf.is_complex() else 1)


def from_flat(flat: Tensor, like: Tensor) -> Tensor:
    """Convert the row-major real tensor `flat` to `like`'s shape, dtype and strides, without a copy if possible."""
    if flat.dtype == like.dtype and like.is_contiguous():
        return flat.view(like.shape)
    return match_strides(view_rows_like([flat.to(like.dtype.to_real())], [like])[0], like)


def match_strides(value: Tensor, like: Tensor) -> Tensor:
    """Return `value` with the strides of `like`, copying it only if the strides differ."""
    return value if value.stride() == like.stride() else with_strides(value, like)


def overwrite(leaves: list[Tensor], results: list[Tensor]) -> list[Tensor]:
    """Copy `results` into `leaves` and return them. A leaf whose elements overlap in memory is replaced instead."""
    pairs = zip(leaves, results, strict=True)
    places = [leaf if leaf.is_contiguous() or has_distinct_elements(leaf) else result for leaf, result in pairs]
    # Results that were reduced in place need no copy.
    copies = [(p, r) for p, r in zip(places, results, strict=True) if p.data_ptr() != r.data_ptr()]
    copy_each([place for place, _ in copies], [result for _, result in copies])
    return places


def fresh_copy(leaf: Tensor) -> Tensor:
    """Return a copy of `leaf` in new storage, with the same strides."""
    if leaf.is_contiguous():
        return leaf.clone()
    out = with_strides(leaf, leaf)
    return leaf.clone() if out is leaf else out


def with_strides(value: Tensor, like: Tensor) -> Tensor:
    """Copy `value` to new storage with the strides of `like`.

    If those strides would put different values at the same memory location, `value` is returned unchanged.
    """
    if in_transform():  # a new tensor could not hold a batch
        return value.clone()
    if value.numel() <= 1 or not _may_repeat(like):
        out = torch.empty_strided(like.shape, like.stride(), dtype=value.dtype, device=value.device)
        return out.copy_(value) if has_distinct_elements(like) else value
    if value.is_meta:
        return torch.empty_strided(like.shape, like.stride(), dtype=value.dtype, device=value.device)
    # An expanded leaf: keep it expanded if the mean still repeats (it does unless another rank's leaf did not).
    first = tuple(slice(0, 1) if stride == 0 else slice(None) for stride in like.stride())
    if torch.equal(_view_for_comparison(value[first].expand_as(value)), _view_for_comparison(value)):
        return with_strides(value[first], like[first]).expand_as(value)
    return value


def _view_for_comparison(x: Tensor) -> Tensor:
    """Return `x` in a form that `torch.equal` supports, by viewing 8-bit dtypes as uint8."""
    return x.view(torch.uint8) if x.dtype.itemsize == 1 else x


def _may_repeat(like: Tensor) -> bool:
    return any(stride == 0 and size > 1 for stride, size in zip(like.stride(), like.shape, strict=True))


def has_distinct_elements(like: Tensor) -> bool:
    """Return whether the strides of `like` guarantee that no two elements share memory.

    This is false for overlapping sliding windows, for example.
    """
    extent = 1
    for stride, size in sorted(zip(like.stride(), like.shape, strict=True)):
        if size > 1:
            if stride < extent:
                return False
            extent = stride * (size - 1) + extent
    return True
