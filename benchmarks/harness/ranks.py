"""Helpers that run on each benchmark rank: they build gradient pytrees, and time averaging methods."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

Tree = dict[str, Any]  # nested dicts of tensors (or of shapes) by name


@dataclass(frozen=True)
class Contender:
    """A gradient averaging method to benchmark.

    `prepare` builds the input of `run`, and only `run` is timed.
    """

    key: str
    title: str
    run: Callable[[Any], Any]
    prepare: Callable[[Tree], Any] = lambda tree: tree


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


def rebuild(tree: Any, values: Iterator[Any]) -> Any:
    """Return nested dicts with the structure of `tree` and leaves taken from `values`."""
    return {name: rebuild(child, values) for name, child in tree.items()} if isinstance(tree, dict) else next(values)


# Time ---------------------------------------------------------------------------------------------------------------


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
