"""Predicts the cost of a pipeline from shapes alone: bytes, messages, communication rounds and seconds."""

from __future__ import annotations

import functools
import math
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import optree
import torch
from torch import Tensor, UntypedStorage

from ptcollect.engine.call.metrics import by_rank
from ptcollect.engine.simulation.cluster import Backend, Cluster
from ptcollect.engine.simulation.link import Link, refuse_rate
from ptcollect.engine.simulation.one_rank import NotAlikeError, OneRank
from ptcollect.engine.simulation.shapes import ShapeCache, build_meta_tree
from ptcollect.engine.simulation.simulate import simulate
from ptcollect.engine.simulation.speed import CodecSpeed, Speeds
from ptcollect.engine.simulation.timeline import Timeline
from ptcollect.errors import PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.tree import flatten
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.value import read_boolean, refuse_text, whole_number
from ptcollect.stages.arguments import read_pipeline
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.parameters.local_steps import skip_to_step

_FEW_MESSAGES = 10_000  # up to this total over all ranks, every rank is simulated
_LEAF_MESSAGES = 10  # planning a leaf takes as long as this many messages
_MOST_RANKS = 1 << 16
_MOST_STEPS = 1_000_000  # a plan asks of each step in a round whether it sends
_MANY_RANKS = 512  # above this world size, ranks that differ raise an error instead of being simulated


@dataclass(frozen=True)
class Plan:
    """The predicted cost of one step, or of one whole round of local steps; lists are indexed by rank.

    >>> import ptcollect as pc
    >>> cost = pc.plan(
    ...     pc.ring_reduce(),
    ...     {"w": (1000,)},
    ...     world=4,
    ...     link=pc.Link("1gbit", latency="1ms"),
    ... )
    >>> cost.bytes, cost.messages, cost.rounds
    ([6000, 6000, 6000, 6000], [6, 6, 6, 6], [6, 6, 6, 6])
    >>> cost  # doctest: +ELLIPSIS
    Plan(pipeline=ring_reduce(), ranks=4, seconds=0.008...,
         stages={'agreement': 0.002..., 'ring_reduce': 0.006...})
    """

    pipeline: Pipeline
    ranks: int
    seconds: float
    """The completion time of the slowest rank: the network time, or `host_seconds` if that is longer."""
    stages: dict[str, float]
    """`seconds`, broken down into waiting time by stage and compute time by codec. The entry ``"host"`` exists only if
    the host is the bottleneck, and holds the time by which it exceeds the network."""
    bytes: list[int] = field(repr=False)
    """Payload bytes sent; exact."""
    messages: list[int] = field(repr=False)
    """Payload messages sent; exact."""
    rounds: list[int] = field(repr=False)
    """Exchanges and collectives made; exact."""
    agreement_bytes: list[int] = field(repr=False)
    """Bytes of metadata sent for the consistency check."""
    timeline: Timeline | None = field(default=None, repr=False)
    """The predicted `Timeline`, if all ranks were simulated and only one step communicates."""
    steps: int = field(default=1, repr=False)
    """How many training steps the seconds and counts cover."""
    state_bytes: int = field(default=0, repr=False)
    """Bytes of one rank's state."""
    every_rank: bool = field(default=True, repr=False)
    """Whether all ranks were simulated together; otherwise one represented the others."""
    host_seconds: float = field(default=0.0, repr=False)
    """The estimated Python time that the busiest rank needs to launch its messages; it overlaps the network time."""
    _estimate_peak: Callable[[], int | None] | None = field(default=None, repr=False, compare=False)
    _bytes_between_nodes: float = field(default=0.0, repr=False, compare=False)  # the mean over the ranks

    @functools.cached_property
    def peak_bytes(self) -> int | None:
        """Estimated peak memory of one rank, in addition to its tree and state; None if ranks behave differently.

        It covers the result, the next state and temporaries, but not all buffers of codecs and of buckets in flight.
        """
        return self._estimate_peak() if self._estimate_peak else None


@eager
def plan(
    pipeline: Pipeline | str,
    params: Any,
    *,
    world: int | Mapping[str, int],
    link: Link,
    codec_speed: CodecSpeed | Speeds | str | Path | None = None,
    step: int | None = None,
    check: Literal["every_step", "off"] = "every_step",
    every_rank: bool | None = None,
    nodes: int | Sequence[int | str] | None = None,
    backend: Backend = "gloo",
) -> Plan:
    r"""Predict bytes, messages, time and memory from shapes alone; nothing is sent or computed.

    .. math:: t_\text{ring} = 2(p-1)\,\text{latency} + \frac{2(p-1)}{p} \frac{m}{\text{bandwidth}}

    is the time of a ring over p ranks and m bytes, for example. No such formula is used: the simulator runs the
    pipeline on meta tensors, and messages take time on a virtual clock. Bytes, messages and rounds are exact, and match
    `simulate` and `traffic`. The timing models the engine's limit on bytes in flight, a rank's wait for its oldest
    request, and the consistency check (``stages["agreement"]``). A step takes at least as long as the host needs to
    launch its messages.

    All ranks are simulated if that is fast. At larger world sizes one rank represents all. This needs uniform links
    (one or two levels) and ranks that behave identically up to a rotation: each must receive as many messages as it
    sends. If a leaf's size is not divisible by the world size, the other ranks' messages may differ by one element;
    they are counted individually if that is fast.

    Args:
        pipeline: a pipeline or its text. Control flow may not depend on values: `skip_nonfinite` is planned as a step
            that is not skipped, and a function or reducer that reads tensor values raises `PipelineError`.
        params: a tree of tensors (on any device, including ``"meta"``) or of shapes, a `torch.nn.Module`, or a
            parameter count (``124_000_000`` or ``"124M"``: a float32 transformer of that size).
        world: number of ranks, or dims of a mesh and their sizes, outermost first, as in ``{"node": 2, "local": 4}``.
        link: the network model.
        codec_speed: elements per second that each codec encodes and decodes, as in ``{"int8": (2e9, 3e9)}``; or a JSON
            file with such a mapping, or one written by ``python -m ptcollect bench --json``. Other valid keys are
            dtypes such as ``"float32"`` (summing uncompressed data), ``"copy"`` (passes over new memory, as in
            packing), and `low_rank`'s ``"multiply"`` and ``"orthonormal"``. A custom codec's key is its name or its
            ``repr``. Unlisted work takes no time, and an unlisted codec causes a warning. None: no work takes time.
        step: the step to plan, as for `piecewise`. None: the first; for a pipeline that starts with local steps, such
            as `diloco`, the sum over one whole round.
        check: as in `RunOptions`.
        every_rank: whether to simulate all ranks; None: decide by the size of the simulation.
        nodes: as in `simulate`; by default those of a `two_level` link.
        backend: as in `simulate`; ``"nccl"`` for GPUs.

    Returns:
        A `Plan`.

    Raises:
        ValueError: `link`, `world` or `params` is invalid, they do not match, or a round has over a million steps.
        PipelineError: the pipeline reads tensor values, or the world size is large and the ranks behave differently.

    Source: Thakur, Rabenseifner and Gropp 2005, Optimization of collective communication operations in MPICH, section
    2 (the cost model); Hockney 1994.

    >>> import ptcollect as pc
    >>> dense = pc.chain(pc.bucketize(), pc.ring_reduce())
    >>> int8 = pc.chain(
    ...     pc.error_feedback(), pc.bucketize(), pc.compress("int8"), pc.ring_reduce()
    ... )
    >>> for sync in (dense, int8):
    ...     cost = pc.plan(sync, "124M", world=8, link=pc.Link("1gbit", latency="1ms"))
    ...     print(f"{max(cost.bytes) / 1e6:.0f} MB, {cost.seconds:.2f} s")
    868 MB, 6.96 s
    220 MB, 1.78 s
    """
    pipeline = read_pipeline("plan", pipeline, params, takes="pipeline, params")
    every_rank = read_boolean("plan(every_rank=...)", every_rank)
    refuse_text("plan(step=...)", step)
    shape = read_world(world)
    ranks = math.prod(shape.values())
    refuse_rate("plan", link)
    if not isinstance(link, Link):
        raise TypeError(f'plan(link=...): expected a Link, got {link!r}; write, for example, link=Link("1gbit")')
    link.check(ranks)
    tree, cluster = build_meta_tree(params), Cluster("plan", pipeline, shape, nodes, backend, link)
    initial, steps = pipeline.init(tree), _choose_steps(pipeline, step)
    sending = [each for each in steps if not pipeline.quiet(each)] or [steps[0]]
    states = [skip_to_step(pipeline, initial, each) for each in sending]
    speeds = codec_speed if isinstance(codec_speed, Speeds) else Speeds(codec_speed, pipeline)
    cases = [(pipeline, tree, state, cluster, link, speeds, check) for state in states]
    with torch.no_grad():
        try:
            plans = [
                (None if every_rank else _plan_representative_rank(every_rank is False, *case))
                or _plan_all_ranks(*case)
                for case in cases
            ]
        except RuntimeError as error:
            if "meta" not in str(error).lower():
                raise
            raise PipelineError(
                f"plan: {pipeline.as_typed} reads tensor values, but plan() runs on meta tensors, which have only "
                f"shapes: {str(error).splitlines()[0]}; use simulate(..., link=link) with real tensors instead"
            ) from error
    if speeds is not codec_speed:  # the commands pass `Speeds`, and name what it lacks in their table
        speeds.warn_of_unlisted_codecs("plan")
    peak = functools.partial(estimate_peak, pipeline, tree, states, cluster)
    total = functools.reduce(_add_plans, map(_wait_for_host, plans))
    return replace(total, steps=len(steps), state_bytes=count_bytes(initial), _estimate_peak=peak)


def _choose_steps(pipeline: Pipeline, step: int | None) -> range:
    if step is None and pipeline.period > 1 and (pipeline.quiet(0) or pipeline.in_fragments):
        check_period(pipeline)
        return range(2 * pipeline.period, 3 * pipeline.period)  # earlier rounds also compare the replicas
    return range(step or 0, (step or 0) + 1)


def check_period(pipeline: Pipeline) -> None:
    """Raise a ValueError if a whole round of `pipeline` has too many steps to plan."""
    if pipeline.period > _MOST_STEPS:
        raise ValueError(
            f"plan: a round of {pipeline.as_typed} has {pipeline.period:,} steps, and at most {_MOST_STEPS:,} can be "
            "planned; plan a shorter round, which sends as much"
        )


def _wait_for_host(cost: Plan) -> Plan:
    if cost.host_seconds <= cost.seconds:
        return cost
    return replace(cost, seconds=cost.host_seconds, stages=cost.stages | {"host": cost.host_seconds - cost.seconds})


def _add_plans(first: Plan, second: Plan) -> Plan:
    counts: dict[str, Any] = {
        name: [a + b for a, b in zip(getattr(first, name), getattr(second, name), strict=True)]
        for name in ("bytes", "messages", "rounds", "agreement_bytes")
    }
    stages = {name: first.stages.get(name, 0) + second.stages.get(name, 0) for name in first.stages | second.stages}
    seconds, every_rank = first.seconds + second.seconds, first.every_rank and second.every_rank
    counts["host_seconds"] = first.host_seconds + second.host_seconds
    counts["_bytes_between_nodes"] = first._bytes_between_nodes + second._bytes_between_nodes
    return replace(first, seconds=seconds, stages=stages, timeline=None, every_rank=every_rank, **counts)


def _plan_all_ranks(
    pipeline: Pipeline, tree: Any, state: State, cluster: Cluster, link: Link, speeds: Speeds, check: Any
) -> Plan:
    """Build a `Plan` by simulating every rank on meta tensors."""
    n, axes = cluster.size, None if None in cluster.shape else cluster.shape
    where: dict[str, Any] = {"axes": axes, "link": link, "nodes": cluster.labels, "backend": cluster.backend}
    with ShapeCache():
        run = simulate(pipeline, [tree] * n, [state] * n, params=[tree] * n, check=check, codec_speed=speeds, **where)
    assert run.seconds is not None  # noqa: S101
    assert run.stages is not None  # noqa: S101
    last = max(range(n), key=run.seconds.__getitem__)
    counts = run.bytes, run.messages, run.rounds, run.agreement_bytes
    host = max(run.host_seconds or [0.0])
    cost = Plan(pipeline, n, run.seconds[last], run.stages[last], *counts, timeline=run.timeline, host_seconds=host)
    return replace(cost, _bytes_between_nodes=_count_between_nodes(run.timeline, cluster) / n)


def _count_between_nodes(timeline: Timeline | None, cluster: Cluster) -> int:
    """Return the payload bytes that all ranks together send to other nodes."""
    payloads = [] if timeline is None else [each for each in timeline.messages if each.stage != "agreement"]
    return sum(each.size for each in payloads if cluster.labels[each.source] != cluster.labels[each.destination])


def _plan_representative_rank(
    must: bool,
    pipeline: Pipeline,
    tree: Any,
    state: State,
    cluster: Cluster,
    link: Link,
    speeds: Speeds,
    check: Any,
) -> Plan | None:
    """Plan from one representative rank, and run the other ranks individually if that is fast.

    Return None if all ranks should be simulated together, because there are few messages or the ranks differ.
    """
    shape_cache = ShapeCache()

    def run(rank: int, replays: int | None = None) -> OneRank:
        one = OneRank(cluster, rank, link, speeds, replays=replays)
        with shape_cache:
            one.run(pipeline, tree, state, check)
        return one

    n = cluster.size
    try:
        ranks = [run(0)]
    except NotAlikeError as error:
        if must or n > _MANY_RANKS:
            raise PipelineError(
                f"plan: cannot estimate all {n} ranks by simulating only one, because {error}; pass every_rank=True "
                "to simulate every rank (slower), or use a smaller world size"
            ) from error
        return None
    if not must and ranks[0].traffic.messages * n <= _FEW_MESSAGES:
        return None
    work = ranks[0].made + _LEAF_MESSAGES * len(flatten(tree)[0])
    if (work + ranks[0].traffic.rounds) * n <= 10 * _FEW_MESSAGES:
        ranks += [run(rank) for rank in range(1, n)]
    elif not ranks[0].even and work * n <= 10 * _FEW_MESSAGES:  # for exact counts; the times hardly differ
        ranks += [run(rank, replays=0) for rank in range(1, n)]
    last = max(ranks, key=lambda rank: rank.time)
    sent = [rank.traffic for rank in ranks] * (n // len(ranks))
    host = max(rank.host_seconds for rank in ranks)
    cost = Plan(pipeline, n, last.time, dict(last.stages), **by_rank(sent), every_rank=False, host_seconds=host)
    return replace(cost, _bytes_between_nodes=ranks[0].bytes_between_nodes)


def read_world(world: Any) -> dict[Any, int]:
    """Validate `world` and return the size of each mesh dim. An int n becomes ``{None: n}``."""
    shape = dict(world) if isinstance(world, Mapping) else {None: world}
    if not shape:
        raise ValueError(
            "plan(world): expected a number of ranks, or a dict of mesh dim names and sizes, got an empty dict"
        )
    for axis, size in shape.items():
        whole_number("plan(world)" if axis is None else f"plan(world): {axis!r}", size)
    if (ranks := math.prod(shape.values())) > _MOST_RANKS:
        raise ValueError(f"plan(world): at most {_MOST_RANKS} ranks can be planned, got {ranks}")
    return shape


# Memory estimates for `plan`: the size of the state, and the peak that a step allocates in addition.


def count_bytes(state: State) -> int:
    """Return the bytes of the tensors in `state`."""
    return sum(storage.nbytes() for storage in _find_storages(state).values())


def estimate_peak(pipeline: Pipeline, tree: Any, states: Sequence[State], cluster: Cluster) -> int | None:
    """Return the peak bytes that a rank allocates in a step from any of `states`; None if ranks behave differently."""
    tracker = _AllocationTracker((flatten(tree)[0], states))
    with torch.no_grad(), tracker:
        try:
            for state in states:
                OneRank(cluster, 0, Link(math.inf), Speeds(None), replays=1).run(pipeline, tree, state, "off")
        except NotAlikeError:
            return None
    return tracker.peak


class _AllocationTracker(ShapeCache):
    """Follows the lifetime of every storage that a torch function returns, except those of `inputs`."""

    def __init__(self, inputs: Any) -> None:
        super().__init__()
        self.peak = self._live = 0
        self._known = set(_find_storages(inputs))

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = super().__torch_function__(func, types, args, kwargs)
        if not isinstance(result, (Tensor, tuple, list)):  # most calls only read an attribute
            return result
        for key, storage in _find_storages(result).items():
            if key not in self._known:
                self._known.add(key)
                self._live += storage.nbytes()
                weakref.finalize(storage, self._release, key, storage.nbytes())
        self.peak = max(self.peak, self._live)
        return result

    def _release(self, key: int, size: int) -> None:
        self._known.remove(key)
        self._live -= size


def _find_storages(tree: Any) -> dict[int, UntypedStorage]:
    """Return the storages of the tensors in `tree`, keyed by ``id(storage)``.

    Meta storages have no address to use as a key. The id is stable because the Python object lives as long as the
    storage.
    """
    storages = [leaf.untyped_storage() for leaf in optree.tree_leaves(tree) if isinstance(leaf, Tensor)]
    return {id(storage): storage for storage in storages}
