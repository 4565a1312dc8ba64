"""How long pipelines take on trees of given shapes, beside one `dist.all_reduce` of a flat buffer."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

import ptcollect as pc
from ptcollect.measure.devices import CPU, read_clock, wait_for_ranks
from ptcollect.measure.gather import gather_json
from ptcollect.measure.spread import Spread, ratios, spread_of

BASELINE = "dist.all_reduce"
SHORT_BYTES, SHORT_CALLS = 256 << 10, 10  # below so many bytes a sample is the mean of so many calls


@dataclass(frozen=True)
class PipelineTime:
    """One contender on one tree; all ranks hold the same."""

    name: str
    pipeline: str
    """As code; of the baseline, what it does."""
    bytes: int
    """Of the tree on one rank, in float32."""
    sent_bytes: list[int]
    """By rank, in one call, headers left out: those of `simulate`. Of the baseline: of a ring."""
    messages: int
    """Of one rank in one call, the most over ranks; rounds likewise."""
    rounds: int
    seconds: Spread | None
    """Of one call, from a barrier until it returns, on the rank that takes longest."""
    ratio: Spread | None
    """To the baseline in the same round."""
    off: float | None
    """How far the first call's result is from the mean over ranks: norm of the difference over norm of the mean.
    What error feedback keeps for the next step counts as missing."""
    failed: str = ""
    """Why there are no figures."""
    bf16_seconds: Spread | None = None
    """Of the baseline in bfloat16, with the casts of torch's bf16 hook; None if the backend cannot run it."""
    bf16_ratio: Spread | None = None
    """To `bf16_seconds` in the same round."""


@dataclass
class _Contender:
    name: str
    text: str
    run: Callable[[Any], Any]
    given: Callable[[], Any]
    """Makes what `run` is called with, which is not timed."""
    samples: list[float] = field(default_factory=list)
    traffic: pc.Traffic = field(default_factory=pc.Traffic)
    off: float | None = None
    failed: str = ""


def measure_pipelines(
    pipelines: Mapping[str, pc.Pipeline],
    shapes: Mapping[str, Sequence[int]],
    repeats: int,
    track: Callable[[Sequence[Any], str], Iterable[Any]],
    device: torch.device = CPU,
) -> list[PipelineTime]:
    """Time each pipeline in turn, round after round, on random gradients of these shapes; all ranks call this.

    State is carried from call to call. A contender that raises on any rank, or gives numbers that are not finite, is
    left out from then on and reported as failed.

    Args:
        pipelines: by name.
        shapes: of the tree's leaves, by path.
        repeats: rounds that count, after one that warms up and is checked.
        track: gives back what it is given, and shows how far that is.
        device: where the tensors are.

    Returns:
        The baseline first, then the pipelines in order.
    """
    rank, n = dist.get_rank(), dist.get_world_size()
    generator = torch.Generator().manual_seed(rank)
    tree = {path: torch.randn(tuple(shape), generator=generator).to(device) for path, shape in shapes.items()}
    flat = torch.cat([leaf.reshape(-1) for leaf in tree.values()])
    mean = flat.clone()
    _all_reduce(mean)
    around = pc.Traffic(2 * (n - 1) * flat.nbytes // n, 2 * (n - 1), 2 * (n - 1))
    about = "all_reduce of a flat buffer, divide"
    contenders = [_Contender(BASELINE, about, _all_reduce, flat.clone, traffic=around)]
    contenders += [_contender(name, each, tree) for name, each in pipelines.items()]
    contenders.append(_Contender(BASELINE, "the same in bfloat16", _all_reduce_bf16, flat.clone))
    calls = SHORT_CALLS if flat.nbytes < SHORT_BYTES else 1
    places = range(len(contenders))
    turns = [(number, contenders[(number + place) % len(places)]) for number in range(-1, repeats) for place in places]
    for number, contender in track(turns, f"{flat.nbytes / 2**20:.3g} MiB"):
        if _failed_anywhere(contender, device):
            continue
        try:
            if number >= 0:
                contender.samples.append(_time(contender, calls, device))
            elif contender.name == BASELINE:
                _time(contender, calls, device)
            else:
                _first_call(contender, tree, mean)
        except Exception as error:  # whatever one pipeline raises, the others are still worth measuring
            contender.failed = f"rank {rank}: {type(error).__name__}: {error}"
    *results, bf16 = _results(contenders, flat.nbytes, device)
    return [_compare_with_bf16(result, bf16.seconds) for result in results]


class Carried:
    """A pipeline called like a function: each call goes on from the state that the last one left."""

    def __init__(self, pipeline: pc.Pipeline, like: Any, **options: Any) -> None:
        self.pipeline = pipeline
        self.state = pipeline.init(like)
        self.options = options

    def __call__(self, tree: Any) -> Any:
        result, self.state = self.pipeline.update(tree, self.state, **self.options)
        return result


def _contender(name: str, pipeline: pc.Pipeline, tree: dict[str, Tensor]) -> _Contender:
    try:
        return _Contender(name, repr(pipeline), Carried(pipeline, tree), lambda: tree)
    except Exception as error:  # no first state for such a tree
        return _Contender(name, repr(pipeline), _all_reduce, lambda: tree, failed=f"{type(error).__name__}: {error}")


def _all_reduce(flat: Tensor) -> None:
    dist.all_reduce(flat)
    flat /= dist.get_world_size()


def _all_reduce_bf16(flat: Tensor) -> None:
    rounded = flat.bfloat16()
    _all_reduce(rounded)
    flat.copy_(rounded)


def _compare_with_bf16(time: PipelineTime, bf16_seconds: Spread | None) -> PipelineTime:
    ratio = ratios(time.seconds.samples, bf16_seconds.samples) if time.seconds and bf16_seconds else None
    return replace(time, bf16_seconds=bf16_seconds, bf16_ratio=ratio)


def _time(contender: _Contender, calls: int, device: torch.device) -> float:
    """Seconds of one of so many calls, each from a barrier on."""
    total = 0.0
    for _ in range(calls):
        given = contender.given()
        wait_for_ranks(device)
        start = read_clock(device)
        result = contender.run(given)
        total += read_clock(device) - start
        del result  # freeing it is not part of the call
    return total / calls


def _first_call(contender: _Contender, tree: dict[str, Tensor], mean: Tensor) -> None:
    """Count what it sends, and see whether what comes out can be meant.

    Raises:
        ValueError: it cannot.
    """
    with pc.traffic() as contender.traffic:
        result = contender.run(tree)
    got = torch.cat([result[path].reshape(-1) for path in tree])
    if not bool(torch.isfinite(got).all()):
        raise ValueError("the result of the first call is not finite")
    contender.off = float((got - mean).norm() / mean.norm())


def _failed_anywhere(contender: _Contender, device: torch.device) -> bool:
    """Whether it failed on any rank: all ranks leave it out together. Waits for all ranks, as a barrier does."""
    flag = torch.tensor([float(bool(contender.failed))], device=device)
    dist.all_reduce(flag, op=dist.ReduceOp.MAX)
    return bool(flag)


def _results(contenders: Sequence[_Contender], size: int, device: torch.device) -> list[PipelineTime]:
    """What all ranks measured: the longest time of each round, and the first error that is not about another rank's."""
    everyone = gather_json([(each.samples, vars(each.traffic), each.off, each.failed) for each in contenders], device)
    baseline: list[float] = []
    results = []
    for contender, said in zip(contenders, zip(*everyone, strict=True), strict=True):
        samples, traffic, off, errors = zip(*said, strict=True)
        failed = min(filter(None, errors), key=lambda error: "PeerLostError" in error, default="")
        seconds = [] if failed else [max(each) for each in zip(*samples, strict=True)]
        baseline = baseline or seconds
        results.append(
            PipelineTime(
                contender.name,
                contender.text,
                size,
                [each["bytes"] for each in traffic],
                max(each["messages"] for each in traffic),
                max(each["rounds"] for each in traffic),
                spread_of(seconds),
                ratios(seconds, baseline) if seconds else None,
                None if None in off else max(off),
                failed,
            )
        )
    return results
