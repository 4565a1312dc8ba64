"""Scenarios that synchronize pytrees on real ranks: by size, and by bucket settings."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
import torch.distributed as dist

import ptcollect as pc
from benchmarks.harness.ranks import (
    Contender,
    Measured,
    Tree,
    clone_gradient_tree,
    compare,
    flat_all_reduce,
    flatten,
    gradients,
    nbytes,
    transformer,
)
from benchmarks.harness.raw_ring import RawRing
from ptcollect.foundation.sizes import size_in_bytes
from ptcollect.interpreters.step import call

KIB, MIB = 2**10, 2**20
SIZES = (4 * KIB, 16 * KIB, 64 * KIB, 256 * KIB, MIB, 4 * MIB, 32 * MIB, 128 * MIB)
BASELINE = "cat, dist.all_reduce, divide, unflatten"


@dataclass(frozen=True)
class Settings:
    """The settings that the harness passes to one scenario."""

    link: str
    seconds: float
    """The time budget for one list of contenders."""
    sizes: Sequence[int] = SIZES
    caps: Sequence[str] = ("1MiB", "4MiB", "8MiB", "25MiB")
    in_flight: Sequence[int] = (2, 4, 8)


# By size ------------------------------------------------------------------------------------------------------------


def sizes(settings: Settings) -> list[Measured]:
    """Time the reducers at each size against dist.all_reduce of a flat buffer; leaves are at most 4 MiB each."""
    return [row for size in settings.sizes for row in _measure_size(size, settings)]


def _measure_size(size: int, settings: Settings) -> list[Measured]:
    max_leaf_bytes = 4 * MIB
    tree = gradients({f"leaf{i}": (min(size, max_leaf_bytes) // 4,) for i in range(max(1, size // max_leaf_bytes))})
    several = len(tree) > 1
    bucket_stages = (pc.bucketize("4MiB"),) if several else ()  # a leaf as large as a bucket is not packed
    reducers = {"ring": pc.ring_reduce(), "direct": pc.all_to_all_avg()}
    if hasattr(pc, "auto_reduce"):
        reducers["auto"] = pc.auto_reduce()
    shaped = settings.link != "loopback"
    long = size >= 128 * MIB and settings.link == "200mbit"  # eight seconds a call
    flat = "dist.all_reduce of one flat buffer, not even divided"
    contenders = [Contender("all_reduce", flat, dist.all_reduce, prepare=flatten, tolerance=None)]
    for key, reducer in reducers.items():
        pipeline = pc.chain(*bucket_stages, reducer)
        if key == "ring" or not long:
            contenders.append(Contender(key, repr(pipeline), pipeline))
        if size <= 256 * KIB and key != "ring":
            unchecked = partial(pipeline, check="first")
            contenders.append(Contender(f"{key} unchecked", f'{pipeline!r}, check="first"', unchecked))
        if not shaped:  # behind a link it makes no difference
            donated = partial(pipeline, donate=True)
            contenders.append(
                Contender(f"{key} donated", f"{pipeline!r}, donate=True", donated, prepare=clone_gradient_tree)
            )
    if size <= 256 * KIB:
        gather = pc.all_gather_avg()
        contenders.append(Contender("all_gather", repr(gather), gather))
    calls = 1 if size > MIB else 5 if shaped or size == MIB else 20
    share = 0.04 if size <= 256 * KIB else 0.08 if size <= 4 * MIB else 0.3
    seconds = settings.seconds * share
    if long:  # the same pipeline is checked, and the connection warm, at 32 MiB
        return compare(contenders, tree, seconds=seconds, least=2, checked=False)
    return _compare_with_limits(contenders, tree, settings, seconds, calls)


# Whole trees --------------------------------------------------------------------------------------------------------


def tuning(settings: Settings) -> list[Measured]:
    """Time the uncompressed ring for each bucket size and number of buckets in flight, as a basis for the defaults."""
    contenders = [Contender("all_reduce", BASELINE, flat_all_reduce)]
    for cap in settings.caps:
        pipeline = pc.chain(pc.bucketize(cap), pc.ring_reduce())
        contenders.extend(
            Contender(
                f"{cap} {count}",
                f"{pipeline!r}, {count} in flight",
                override_window(pipeline, count * size_in_bytes(cap, "cap")),
            )
            for count in settings.in_flight
        )
    return compare(contenders, gradients(transformer(blocks=6)), seconds=settings.seconds)


def override_window(pipeline: Callable[[Tree], Tree], window: int) -> Callable[[Tree], Tree]:
    """Wrap `pipeline` so that it runs with a limit of `window` bytes in flight.

    The wrapper patches an internal function, because ptcollect deliberately has no option for this limit.
    """

    def run(tree: Tree) -> Tree:
        before, call.choose_window = call.choose_window, lambda *_: window
        try:
            return pipeline(tree)
        finally:
            call.choose_window = before

    return run


# Limits -------------------------------------------------------------------------------------------------------------


def _compare_with_limits(
    contenders: Sequence[Contender], tree: Tree, settings: Settings, seconds: float, calls: int
) -> list[Measured]:
    """Time the contenders together with a lower bound: a memory copy on loopback, or plain TCP on a shaped link."""
    n = dist.get_world_size()
    size = nbytes(tree)
    sent = size * 2 * (n - 1) // n
    extra: list[Contender] = []
    ring = None
    if settings.link == "loopback":
        numbers = flatten(tree)
        destination = torch.empty_like(numbers)
        extra = [
            Contender("copy", "copy the same bytes in memory", lambda _: destination.copy_(numbers), tolerance=None)
        ]
    elif size >= MIB:
        ring = RawRing(sent)
        extra = [Contender("tcp", "as many bytes through one TCP connection", ring, tolerance=None)]
    try:
        rows = compare([*contenders, *extra], tree, seconds=seconds, calls=calls)
    finally:
        if ring is not None:
            ring.close()
    return [replace(row, baseline="") if row.key in ("copy", "tcp") else row for row in rows]
