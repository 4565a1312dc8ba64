"""Helpers that run on each benchmark rank: they build gradient pytrees, and check and time averaging methods."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.measure.pipelines import Carried

Tree = dict[str, Any]  # nested dicts of tensors (or of shapes) by name

LOSSLESS, BF16 = 1e-5, 2e-2  # how far a result may be from the baseline's, relative to the leaf's largest value


@dataclass(frozen=True)
class Contender:
    """A gradient averaging method to benchmark.

    `prepare` builds the input of `run`, and only `run` is timed. If `tolerance` is None, the result is not checked.
    """

    key: str
    title: str
    run: Callable[[Any], Any]
    prepare: Callable[[Tree], Any] = lambda tree: tree
    tolerance: float | None = LOSSLESS


@dataclass(frozen=True)
class Measured:
    """One method's samples, in seconds or bytes: one per repetition, from the worst rank."""

    key: str
    title: str
    samples: list[float]
    baseline: str = ""
    """The key of the contender that is the denominator of ratios."""
    sent_bytes: float | None = None
    """The bytes that one rank sends in one call, excluding headers."""
    size: int = 0
    """Bytes of the tree."""


# Trees --------------------------------------------------------------------------------------------------------------


def transformer(blocks: int, width: int = 256, vocabulary: int = 5902) -> Tree:
    """The shapes of a language model's parameters; 6 blocks are 25 MB of float32 in 25 matrices and 50 vectors."""
    return {
        "embedding": {"weight": (vocabulary, width)},
        "blocks": {str(i): block(width) for i in range(blocks)},
        "norm": {"weight": (width,), "bias": (width,)},
    }


def block(width: int) -> Tree:
    """The shapes of one transformer block's parameters."""
    return {
        "norm1": {"weight": (width,), "bias": (width,)},
        "attention": {
            "qkv": {"weight": (3 * width, width), "bias": (3 * width,)},
            "out": {"weight": (width, width), "bias": (width,)},
        },
        "norm2": {"weight": (width,), "bias": (width,)},
        "mlp": {
            "up": {"weight": (4 * width, width), "bias": (4 * width,)},
            "down": {"weight": (width, 4 * width), "bias": (width,)},
        },
    }


def gradients(shapes: Tree) -> Tree:
    """Return random gradients of the given shapes, different on every rank."""
    generator = torch.Generator().manual_seed(dist.get_rank())
    tree: Tree = rebuild(shapes, (torch.randn(shape, generator=generator) for shape in leaves(shapes)))
    return tree


def leaves(tree: Any) -> list[Any]:
    """The leaves of nested dicts, in order."""
    return [leaf for child in tree.values() for leaf in leaves(child)] if isinstance(tree, dict) else [tree]


def paths(tree: Tree) -> list[str]:
    """The dotted paths of the leaves, in the order of `leaves`."""
    child_paths = {name: paths(child) if isinstance(child, dict) else [""] for name, child in tree.items()}
    return [f"{name}.{path}".rstrip(".") for name, rest in child_paths.items() for path in rest]


def rebuild(tree: Any, values: Iterator[Any]) -> Any:
    """Return nested dicts with the structure of `tree` and leaves taken from `values`."""
    return {name: rebuild(child, values) for name, child in tree.items()} if isinstance(tree, dict) else next(values)


def nbytes(tree: Tree) -> int:
    """Bytes of all leaves."""
    return sum(leaf.nbytes for leaf in leaves(tree))


def clone_gradient_tree(tree: Tree) -> Tree:
    """Return a deep copy of `tree`, for methods that overwrite their input."""
    result: Tree = rebuild(tree, (leaf.clone() for leaf in leaves(tree)))
    return result


def flatten(tree: Tree) -> torch.Tensor:
    """Concatenate all leaves into a new vector."""
    return torch.cat([leaf.reshape(-1) for leaf in leaves(tree)])


def unflatten(flat: torch.Tensor, tree: Tree) -> Tree:
    """Views of `flat` in the shapes of `tree`."""
    pieces = flat.split([leaf.numel() for leaf in leaves(tree)])
    result: Tree = rebuild(tree, (piece.view_as(leaf) for piece, leaf in zip(pieces, leaves(tree), strict=True)))
    return result


def flat_all_reduce(tree: Tree) -> Tree:
    """Average `tree` with plain torch, as a baseline: flatten, all-reduce, divide, and unflatten as views."""
    flat = flatten(tree)
    dist.all_reduce(flat)
    flat /= dist.get_world_size()
    return unflatten(flat, tree)


# Check --------------------------------------------------------------------------------------------------------------


def check(contender: Contender, tree: Tree, expected: Tree | None = None) -> float:
    """Run `contender` once, and return the bytes that this rank sent.

    Raise if the result, plus any error-feedback residual, differs from the mean by more than the tolerance.
    """
    with pc.traffic() as traffic:
        result = contender.run(contender.prepare(tree))
    n = dist.get_world_size()
    sent = traffic.bytes or nbytes(tree) * 2 * (n - 1) / n  # assume a dense ring if ptcollect sent nothing
    if contender.tolerance is None:
        return sent
    wanted, got = leaves(flat_all_reduce(tree) if expected is None else expected), leaves(result)
    if isinstance(contender.run, Carried):
        # After the first call, the result plus the mean residual equals the exact mean.
        residual = pc.ring_reduce()(contender.run.state["error_feedback"]["residual"])
        got = [have + residual[path] for have, path in zip(got, paths(tree), strict=True)]
    for index, (want, have) in enumerate(zip(wanted, got, strict=True)):
        error = float((have - want).abs().max() / want.abs().max())
        if not error <= contender.tolerance:
            raise RuntimeError(
                f"{contender.title}: leaf {index} is off by {error:.1e}, allowed are {contender.tolerance:.0e}"
            )
    return sent


# Time ---------------------------------------------------------------------------------------------------------------


def compare(
    contenders: Sequence[Contender],
    tree: Tree,
    *,
    seconds: float,
    calls: int = 1,
    least: int = 3,
    checked: bool = True,
) -> list[Measured]:
    """Time the averaging methods `contenders` on `tree` in alternation, and return their measurements.

    If `checked`, each method's result is first compared with a plain all-reduce. That call also serves as a warm-up.
    """
    n = dist.get_world_size()
    sent = [nbytes(tree) * 2 * (n - 1) / n] * len(contenders)
    if checked:
        expected = flat_all_reduce(tree)
        sent = [check(contender, tree, expected) for contender in contenders]
    timed = time_in_turn(contenders, tree, seconds=seconds, calls=calls, least=least)
    return [
        Measured(contender.key, contender.title, samples, contenders[0].key, sent_bytes, nbytes(tree))
        for contender, samples, sent_bytes in zip(contenders, timed, sent, strict=True)
    ]


def time_in_turn(
    contenders: Sequence[Contender], tree: Tree, *, seconds: float, calls: int = 1, rounds: int = 30, least: int = 3
) -> list[list[float]]:
    """Return the seconds per call, by contender and repetition; the order of the contenders rotates each repetition.

    Args:
        contenders: the methods to time, already warmed up.
        tree: the input of each method.
        seconds: the time budget, after which no further repetition starts.
        calls: the number of consecutive calls in one sample.
        rounds: the maximum number of repetitions.
        least: the minimum number of repetitions, regardless of the time budget.
    """
    timings: list[list[float]] = [[] for _ in contenders]
    begin = time.perf_counter()
    for turn in range(rounds):
        if turn >= least and reduce_max_seconds(time.perf_counter() - begin) > seconds:
            break
        for offset in range(len(contenders)):
            index = (turn + offset) % len(contenders)
            timings[index].append(time_calls(contenders[index], tree, calls))
    samples = torch.tensor(timings, dtype=torch.float64)
    dist.all_reduce(samples, op=dist.ReduceOp.MAX)
    listed: list[list[float]] = samples.tolist()
    return listed


def time_calls(contender: Contender, tree: Tree, calls: int) -> float:
    """Return this rank's mean seconds per call over `calls` consecutive calls, starting after a barrier."""
    prepared = contender.prepare(tree)
    dist.barrier()
    result = None
    start = time.perf_counter()
    for _ in range(calls):
        result = contender.run(prepared)
    seconds = time.perf_counter() - start
    del result  # freeing it is not part of the call
    return seconds / calls


def reduce_max_seconds(seconds: float) -> float:
    """Return the maximum of `seconds` over all ranks."""
    numbers = torch.tensor([seconds], dtype=torch.float64)
    dist.all_reduce(numbers, op=dist.ReduceOp.MAX)
    return float(numbers)
