"""Reference results with error bounds, computed without the library in float64 and exact integers.

A `World` holds a list of `Leaf` for each rank, in optree's order. Each pipeline stage has a function here from `World`
to `World`, and a row in the table of pipelines lists such functions to define its expected result.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any

import optree
import torch
from torch import Tensor


@dataclass(frozen=True)
class Leaf:
    """The expected value of a tensor, with an elementwise error bound."""

    value: Tensor
    """float64, the parts of complex numbers side by side; int64 for integers."""
    bound: Tensor
    dtype: torch.dtype
    """The dtype of the real components, such as float32 for complex64."""
    is_counter: bool = False
    """Whether it is an integer leaf whose mean is a float. No codec and no norm applies to it."""

    @property
    def floating(self) -> bool:
        return self.dtype.is_floating_point


World = list[list["Leaf | None"]]
Step = Callable[[World], World]


def leaves(tree: Any) -> list[Tensor | None]:
    """Return the leaves of `tree` in optree's order, including ``None`` leaves."""
    return optree.tree_leaves(tree, none_is_leaf=True, namespace="ptcollect")


def structure(tree: Any) -> optree.PyTreeSpec:
    """Return the pytree structure of `tree`, treating ``None`` as a leaf."""
    return optree.tree_structure(tree, none_is_leaf=True, namespace="ptcollect")


def numbers(leaf: Tensor) -> Tensor:
    """Convert `leaf` to float64 (int64 for integers), with complex elements as real pairs."""
    leaf = leaf.detach().cpu().resolve_conj().resolve_neg()
    if leaf.is_complex():
        leaf = torch.view_as_real(leaf.contiguous())
    return leaf.to(torch.float64 if leaf.dtype.is_floating_point else torch.int64).contiguous()


def number_dtype(dtype: torch.dtype) -> torch.dtype:
    return {torch.complex64: torch.float32, torch.complex128: torch.float64}.get(dtype, dtype)


def world(trees: Sequence[Any]) -> World:
    """Convert each rank's pytree to a list of reference leaves with zero error bounds."""
    return [[None if leaf is None else _exact(leaf) for leaf in leaves(tree)] for tree in trees]


def mean_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which a direct call returns the mean of a leaf, as ``jax.lax.pmean`` does."""
    if dtype.is_floating_point or dtype.is_complex:
        return dtype
    return torch.float64 if dtype == torch.int64 else torch.float32


def _convert_counter(leaf: Leaf | None) -> Leaf | None:
    if leaf is None or leaf.floating:
        return leaf
    dtype, value = mean_dtype(leaf.dtype), leaf.value.double()
    return Leaf(value, eps(dtype) * value.abs(), dtype, is_counter=True)


def _exact(leaf: Tensor) -> Leaf:
    value = numbers(leaf)
    return Leaf(value, torch.zeros(value.shape, dtype=torch.float64), number_dtype(leaf.dtype))


def eps(dtype: torch.dtype) -> float:
    return torch.finfo(dtype).eps


def subnormal(dtype: torch.dtype) -> float:
    """The smallest positive number of `dtype`."""
    info = torch.finfo(dtype)
    return info.smallest_normal * info.eps


# Steps that mix ranks -----------------------------------------------------------------------------------------------


def mean(codec: torch.dtype | None = None, encodings: Callable[[int], int] = lambda n: 0) -> Step:
    """Return a function that computes the expected mean over ranks, with an error bound, for every rank.

    Without a codec, the bound on n ranks is ``n * (eps * largest input + smallest subnormal)`` in the tensor's dtype.
    With a codec, each element is rounded ``encodings(n)`` times. Each rounding adds a relative error of half the codec
    dtype's eps, and an absolute error of half its smallest subnormal.
    """
    return lambda ranks: _everywhere(ranks, lambda column: _mean(column, codec, encodings(len(ranks))))


def total(codec: torch.dtype | None = None, encodings: Callable[[int], int] = lambda n: 0) -> Step:
    """Return a function that computes the expected sum over ranks for every rank.

    The error bound is the bound of `mean` multiplied by the number of ranks.
    """

    def summed(column: list[Leaf]) -> Leaf:
        n = len(column)
        if not column[0].floating:
            return Leaf(torch.stack([leaf.value for leaf in column]).sum(0), column[0].bound, column[0].dtype)
        whole = _mean(column, codec, encodings(n))
        return Leaf(whole.value * n, whole.bound * n, whole.dtype)

    return lambda ranks: _everywhere(ranks, summed)


def mean_at(root: int, codec: torch.dtype | None = None, encodings: Callable[[int], int] = lambda n: 0) -> Step:
    """Return a function that computes the expected result of averaging onto rank `root`.

    The other ranks keep their inputs.
    """

    def step(ranks: World) -> World:
        where = root % len(ranks)
        return [mean(codec, encodings)(ranks)[where] if rank == where else ranks[rank] for rank in range(len(ranks))]

    return step


def trimmed(drop: Callable[[int], int], codec: torch.dtype | None = None) -> Step:
    """Return a function that computes the expected elementwise trimmed mean over n ranks.

    It drops the `drop(n)` largest and the `drop(n)` smallest values. NaN counts as infinity.
    """

    def middle(column: list[Leaf]) -> Leaf:
        outer = drop(len(column))
        given = [leaf if codec is None or not leaf.floating else _encoded(leaf, codec, 1) for leaf in column]
        values = torch.stack([leaf.value for leaf in given if len(column) > 1] or [column[0].value])
        if column[0].floating:
            values = torch.where(values.isnan(), torch.inf, values)
        # The error of an order statistic is at most the largest error of the inputs.
        bound = torch.stack([leaf.bound for leaf in given]).amax(0) if len(column) > 1 else column[0].bound
        rows = values.sort(0).values[outer : len(column) - outer]
        return _mean([replace(column[0], value=row, bound=bound) for row in rows], None, 0)

    return lambda ranks: _everywhere(ranks, middle)


def capped(ranks: World) -> World:
    """Return the reference for `capped_avg`: the mean after clipping each rank's leaf to the median norm.

    Non-finite leaves count as zero. Integers are averaged without clipping.
    """

    def short(leaf: Leaf, norm: float, cap: float) -> Leaf:
        if norm == math.inf:
            return Leaf(torch.zeros_like(leaf.value), leaf.bound, leaf.dtype)
        value = leaf.value * (min(1.0, cap / norm) if norm > 0 else 1.0)
        return Leaf(value, 4 * _one_rounding(value, leaf), leaf.dtype)  # of the norm, the quotient and the product

    def mean_of_capped(column: list[Leaf]) -> Leaf:
        if len(column) == 1 or column[0].is_counter or not column[0].floating:
            return _mean(column, None, 0)
        norms = [float((leaf.value**2).sum()) ** 0.5 for leaf in column]
        norms = [math.inf if math.isnan(norm) else norm for norm in norms]
        cap = sorted(norms)[(len(column) - 1) // 2]
        return _mean([short(leaf, norm, cap) for leaf, norm in zip(column, norms, strict=True)], None, 0)

    return _everywhere(ranks, mean_of_capped)


def copy_of(root: int, codec: torch.dtype | None = None) -> Step:
    """Return a function that computes the expected result of a broadcast from rank `root`.

    The error bound allows for one rounding to the dtype `codec`.
    """

    def copied(column: list[Leaf]) -> Leaf:
        leaf = column[root]
        return _encoded(leaf, codec, 1) if len(column) > 1 and leaf.floating else leaf

    return lambda ranks: _everywhere(ranks, copied)


def gossip(weights: Callable[[int], list[list[Fraction]]], codec: torch.dtype | None = None) -> Step:
    """Return a function that computes the expected result of one gossip step on n ranks.

    ``weights(n)`` is the exact row-stochastic mixing matrix. With a codec, the error bound allows for one rounding of
    each local and each received element.
    """

    def mixed(column: list[Leaf], row: list[Fraction]) -> Leaf:
        values, dtype = torch.stack([leaf.value for leaf in column]), column[0].dtype
        if not column[0].floating:
            sums = [
                round(sum(w * v for w, v in zip(row, numbers, strict=True)))
                for numbers in zip(*values.reshape(len(row), -1).tolist(), strict=True)
            ]
            return Leaf(torch.tensor(sums, dtype=torch.int64).reshape(values.shape[1:]), column[0].bound, dtype)
        value = sum((float(w) * leaf.value for w, leaf in zip(row, column, strict=True)), torch.zeros_like(values[0]))
        n, largest = len(row), values.abs().amax(0)
        bound = torch.stack([leaf.bound for leaf in column]).amax(0)
        leaf = replace(
            column[0], value=value, bound=bound + (n * eps(dtype) * largest + n * subnormal(dtype) if n > 1 else 0)
        )
        return _encoded(leaf, codec, 2, largest) if n > 1 else leaf

    def step(ranks: World) -> World:
        matrix, columns = weights(len(ranks)), list(zip(*ranks, strict=True))
        return [
            [None if column[0] is None else mixed([leaf for leaf in column if leaf], row) for column in columns]
            for row in matrix
        ]

    return step


def _everywhere(ranks: World, combine: Callable[[list[Leaf]], Leaf]) -> World:
    columns = zip(*ranks, strict=True)
    result = [None if column[0] is None else combine([leaf for leaf in column if leaf]) for column in columns]
    return [list(result) for _ in ranks]


def _mean(column: list[Leaf], codec: torch.dtype | None, encodings: int) -> Leaf:
    n, dtype = len(column), column[0].dtype
    values = torch.stack([leaf.value for leaf in column])
    if not column[0].floating:
        return Leaf(_integer_mean(values), column[0].bound, dtype)
    bound = torch.stack([leaf.bound for leaf in column]).mean(0)
    if n == 1:
        return replace(column[0], bound=bound)
    largest = values.abs().amax(0) + torch.stack([leaf.bound for leaf in column]).amax(0)
    bound = bound + n * eps(dtype) * largest + n * subnormal(dtype)
    result = replace(column[0], value=(values / n).sum(0), bound=bound)  # the sum may be too large for float64
    return _encoded(result, codec, encodings, largest)


def _encoded(leaf: Leaf, codec: torch.dtype | None, encodings: int, largest: Tensor | None = None) -> Leaf:
    if codec is None or leaf.is_counter:
        return leaf
    largest = leaf.value.abs() + leaf.bound if largest is None else largest
    # 1.01: roundings of values that are themselves off by roundings.
    loss = 1.01 * encodings * (eps(codec) / 2 * largest + subnormal(codec) / 2)
    return Leaf(leaf.value, leaf.bound + loss + eps(leaf.dtype) * largest, leaf.dtype)


def _integer_mean(values: Tensor) -> Tensor:
    """Return the exact mean of integers along dim 0, rounded to the nearest with ties to even."""
    n = len(values)
    sums = [sum(column) for column in zip(*values.reshape(n, -1).tolist(), strict=True)]
    rounded = [round(Fraction(number, n)) for number in sums]  # Fraction rounds halves to even
    return torch.tensor(rounded, dtype=torch.int64).reshape(values.shape[1:])


# Rank-local steps ---------------------------------------------------------------------------------------------------


def scaled(factor: float) -> Step:
    def one(leaf: Leaf) -> Leaf:
        if not leaf.floating:
            return Leaf(leaf.value * int(factor), leaf.bound, leaf.dtype)
        value = leaf.value * factor
        return replace(leaf, value=value, bound=abs(factor) * leaf.bound + _one_rounding(value, leaf))

    return lambda ranks: [[leaf and one(leaf) for leaf in rank] for rank in ranks]


def clamped(limit: float) -> Step:
    """Return a function that computes the expected result of clamping to [-limit, limit].

    `limit` must be representable in every tested dtype.
    """

    def one(leaf: Leaf) -> Leaf:
        return replace(leaf, value=leaf.value.clamp(-int(limit), int(limit)))

    return lambda ranks: [[leaf and one(leaf) for leaf in rank] for rank in ranks]


def clipped(max_norm: float) -> Step:
    """Return a function that computes the expected result of clipping each rank's global L2 norm to `max_norm`.

    Integer tensors stay unchanged.
    """

    def tree(rank: list[Leaf | None]) -> list[Leaf | None]:
        floating = [leaf for leaf in rank if leaf and leaf.floating and not leaf.is_counter]
        norm = sum(float((leaf.value**2).sum()) for leaf in floating) ** 0.5
        slack = sum(float((leaf.bound**2).sum()) for leaf in floating) ** 0.5
        factor, most, least = (_factor(max_norm, length) for length in (norm, norm - slack, norm + slack))
        return [
            leaf and (one(leaf, factor, most - least) if any(leaf is each for each in floating) else leaf)
            for leaf in rank
        ]

    def one(leaf: Leaf, factor: float, off: float) -> Leaf:
        value = leaf.value * factor
        bound = (factor + off) * leaf.bound + off * leaf.value.abs() + 4 * _one_rounding(value, leaf)
        return Leaf(value, bound, leaf.dtype)  # 4: norm, quotient and product are rounded, here in float64 too

    return lambda ranks: [tree(rank) for rank in ranks]


def floating(step: Step) -> Step:
    """Wrap the reference computation `step` so that it changes only floating-point tensors.

    Pipelines that synchronize parameters likewise leave integer tensors unchanged.
    """

    def run(ranks: World) -> World:
        stepped = step(ranks)
        return [
            [
                new if old is None or (old.floating and not old.is_counter) else old
                for old, new in zip(inputs, out, strict=True)
            ]
            for inputs, out in zip(ranks, stepped, strict=True)
        ]

    return run


def same(ranks: World) -> World:
    """Return `ranks` unchanged; this is the reference step for the identity."""
    return ranks


def _factor(max_norm: float, norm: float) -> float:
    return min(1.0, max_norm / norm) if norm > 0 else 1.0


def _one_rounding(value: Tensor, leaf: Leaf) -> Tensor:
    return eps(leaf.dtype) * (value.abs() + leaf.bound) + subnormal(leaf.dtype)


# Comparison ---------------------------------------------------------------------------------------------------------


def expected(steps: Sequence[Step], trees: Sequence[Any], *, float_means: bool = False) -> World:
    """Apply the reference `steps` to the ranks' pytrees, and return each rank's expected leaves with error bounds."""
    ranks = world(trees)
    if float_means:
        ranks = [list(map(_convert_counter, rank)) for rank in ranks]
    for step in steps:
        ranks = step(ranks)
    return ranks


def complaint(got: Tensor, leaf: Leaf) -> str | None:
    """Describe how `got` deviates from the reference `leaf`, or return None if it is within the error bound."""
    value = numbers(got)
    if value.shape != leaf.value.shape:
        return f"shape {tuple(value.shape)}, expected {tuple(leaf.value.shape)}"
    off = (value - leaf.value).abs().to(torch.float64)
    wrong = ~(off <= leaf.bound)  # NaN is wrong
    if not wrong.any():
        return None
    where = tuple(wrong.nonzero()[0].tolist())
    return (
        f"{int(wrong.sum())} of {wrong.numel()} elements; the first at {where}: expected {leaf.value[where].item()!r}, "
        f"got {value[where].item()!r}, off by {off[where].item():.3g}, allowed {leaf.bound[where].item():.3g}"
    )


def strides(leaf: Tensor) -> list[int]:
    """Return the strides of the dims whose size is greater than 1."""
    return [stride for stride, size in zip(leaf.stride(), leaf.shape, strict=True) if size > 1]


def bits(leaf: Tensor) -> bytes:
    """The leaf's elements as bytes in row-major order."""
    plain = leaf.detach().cpu().resolve_conj().resolve_neg().clone(memory_format=torch.contiguous_format)
    return plain.reshape(-1).view(torch.uint8).numpy().tobytes()


def same_bits(one: Any, other: Any) -> bool:
    """Whether two trees have the same structure, shapes, dtypes and bits."""
    return structure(one) == structure(other) and all(
        (a is None and b is None)
        or (a is not None and b is not None and a.shape == b.shape and a.dtype == b.dtype and bits(a) == bits(b))
        for a, b in zip(leaves(one), leaves(other), strict=True)
    )


def same_state(got: Any, wanted: Any, what: str) -> None:
    """Assert that two nested state dicts have the same keys in the same order, and bitwise identical values."""
    if isinstance(wanted, dict):
        assert list(got) == list(wanted), f"{what}: {list(got)}, expected {list(wanted)}"
        for key, value in wanted.items():
            same_state(got[key], value, f"{what}, {key!r}")
    elif isinstance(wanted, Tensor):
        assert same_bits(got, wanted), f"{what}: got {got}, expected {wanted}"
    else:
        assert got == wanted, f"{what}: got {got}, expected {wanted}"
