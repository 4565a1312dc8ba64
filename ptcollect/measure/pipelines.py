"""Times pipelines on trees of given shapes, against a baseline of one `dist.all_reduce` of a flat buffer."""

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
SHORT_BYTES, SHORT_CALLS = 256 << 10, 10  # below SHORT_BYTES, a sample is the mean of SHORT_CALLS calls


@dataclass(frozen=True)
class PipelineTime:
    """The benchmark result of one pipeline, or of the baseline, on one tree. It is identical on all ranks."""

    name: str
    pipeline: str
    """The pipeline's ``repr``, or a description of the baseline."""
    bytes: int
    """The size of one rank's tree in float32."""
    sent_bytes: list[int]
    """The bytes that each rank sends per call, without headers, as in `simulate`. The baseline counts as a ring."""
    messages: int
    """The messages that a rank sends per call, as the maximum over the ranks. `rounds` is a maximum too."""
    rounds: int
    seconds: Spread | None
    """The time of one call on the slowest rank, from a barrier until the call returns."""
    ratio: Spread | None
    """The time relative to the baseline in the same repetition."""
    off: float | None
    """The relative error of the first call: the norm of its difference from the exact mean, over the norm of the mean.
    Each element is first divided by its scale, as in AdamW. The error-feedback residual counts as error."""
    failed: str = ""
    """The error message, if the measurement failed."""
    bf16_seconds: Spread | None = None
    """The baseline's time in bfloat16, with the casts of torch's bf16 hook; None if the backend cannot run it."""
    bf16_ratio: Spread | None = None
    """The time relative to `bf16_seconds` in the same repetition."""


@dataclass
class _Contender:
    name: str
    text: str
    run: Callable[[Any], Any]
    given: Callable[[], Any]
    """Builds the argument of `run`, outside the timed region."""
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
    """Time the pipelines in interleaved repetitions, on random gradients of `shapes`. All ranks must call this.

    State is carried from call to call. A pipeline that raises on any rank, or returns non-finite values, is skipped
    from then on and reported as failed.

    Args:
        pipelines: the pipelines to time, by name.
        shapes: the shapes of the tree's leaves, by path.
        repeats: the number of timed repetitions, after one warm-up whose result is checked.
        track: yields the items that it is given, and shows the progress.
        device: where the tensors are.

    Returns:
        The baseline first, then the pipelines in order.
    """
    rank, n = dist.get_rank(), dist.get_world_size()
    tree, scales = _draw_gradients(shapes, rank, device)
    flat = torch.cat([leaf.reshape(-1) for leaf in tree.values()])
    mean = flat.clone()
    _all_reduce(mean)
    ring_traffic = pc.Traffic(2 * (n - 1) * flat.nbytes // n, 2 * (n - 1), 2 * (n - 1))
    about = "all_reduce of a flat buffer, divide"
    contenders = [_Contender(BASELINE, about, _all_reduce, flat.clone, traffic=ring_traffic)]
    contenders += [_build_contender(name, each, tree) for name, each in pipelines.items()]
    contenders.append(_Contender(BASELINE, "the same in bfloat16", _all_reduce_bf16, flat.clone))
    calls = SHORT_CALLS if flat.nbytes < SHORT_BYTES else 1
    places = range(len(contenders))
    turns = [(number, contenders[(number + place) % len(places)]) for number in range(-1, repeats) for place in places]
    for number, contender in track(turns, f"{flat.nbytes / 2**20:.3g} MiB"):
        if _failed_anywhere(contender, device):
            continue
        try:
            if number >= 0:
                contender.samples.append(_time_contender(contender, calls, device))
            elif contender.name == BASELINE:
                _time_contender(contender, calls, device)
            else:
                _check_first_call(contender, tree, mean, scales)
        except Exception as error:  # whatever one pipeline raises, the others are still worth measuring
            contender.failed = f"rank {rank}: {type(error).__name__}: {error}"
    *results, bf16 = _gather_results(contenders, flat.nbytes, device)
    return [_compare_with_bf16(result, bf16.seconds) for result in results]


class Carried:
    """Wraps a pipeline as a function of the tree alone, by carrying its state from one call to the next."""

    def __init__(self, pipeline: pc.Pipeline, like: Any, **options: Any) -> None:
        self.pipeline = pipeline
        self.state = pipeline.init(like)
        self.options = options

    def __call__(self, tree: Any) -> Any:
        result, self.state = self.pipeline.update(tree, self.state, **self.options)
        return result


def _draw_gradients(
    shapes: Mapping[str, Sequence[int]], rank: int, device: torch.device
) -> tuple[dict[str, Tensor], Tensor]:
    """Return random gradients, and the flat scales of their elements, which are the same on all ranks."""
    shared, local = torch.Generator().manual_seed(0), torch.Generator().manual_seed(1 + rank)
    # With equal scales, int8 would look as accurate as sqrt8. Log-normal ones rank codecs as real gradients do.
    scales = {path: torch.randn(tuple(shape), generator=shared).exp_() for path, shape in shapes.items()}
    tree = {path: torch.normal(0.0, scale, generator=local).to(device) for path, scale in scales.items()}
    return tree, torch.cat([scale.reshape(-1) for scale in scales.values()]).to(device)


def _build_contender(name: str, pipeline: pc.Pipeline, tree: dict[str, Tensor]) -> _Contender:
    try:
        return _Contender(name, repr(pipeline), Carried(pipeline, tree), lambda: tree)
    except Exception as error:  # `init` has rejected this tree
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


def _time_contender(contender: _Contender, calls: int, device: torch.device) -> float:
    """Return the mean time in seconds of `calls` calls of `contender`, each timed from a barrier."""
    total = 0.0
    for _ in range(calls):
        given = contender.given()
        wait_for_ranks(device)
        start = read_clock(device)
        result = contender.run(given)
        total += read_clock(device) - start
        del result  # freeing it is not part of the call
    return total / calls


def _check_first_call(contender: _Contender, tree: dict[str, Tensor], mean: Tensor, scales: Tensor) -> None:
    """Run `contender` once, and record its traffic and its relative error from the exact `mean`.

    Raises:
        ValueError: the result is not finite.
    """
    with pc.traffic() as contender.traffic:
        result = contender.run(tree)
    got = torch.cat([result[path].reshape(-1) for path in tree])
    if not bool(torch.isfinite(got).all()):
        raise ValueError(
            "the pipeline's result on the benchmark's gradients is not finite (NaN or Inf), so it was not timed; "
            "check its stages and options for an overflow"
        )
    contender.off = float(((got - mean) / scales).norm() / (mean / scales).norm())


def _failed_anywhere(contender: _Contender, device: torch.device) -> bool:
    """Return whether `contender` has failed on any rank, so that all ranks skip it. This also acts as a barrier."""
    flag = torch.tensor([float(bool(contender.failed))], device=device)
    dist.all_reduce(flag, op=dist.ReduceOp.MAX)
    return bool(flag)


def _gather_results(contenders: Sequence[_Contender], size: int, device: torch.device) -> list[PipelineTime]:
    """Gather all ranks' measurements, keeping the slowest rank's time in each repetition.

    If several ranks failed, report the first error other than a PeerLostError, because a PeerLostError is only a
    consequence of another rank's failure.
    """
    reports_by_rank = gather_json(
        [(each.samples, vars(each.traffic), each.off, each.failed) for each in contenders], device
    )
    baseline: list[float] = []
    results = []
    for contender, reports in zip(contenders, zip(*reports_by_rank, strict=True), strict=True):
        samples, traffic, off, errors = zip(*reports, strict=True)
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
