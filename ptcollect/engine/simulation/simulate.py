"""Runs pipelines on virtual ranks in one thread, without a process group, and bitwise identically to the engine."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Generator, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Generic, Literal

import torch
from typing_extensions import TypeVar

from ptcollect.engine.call.caller import FOR_USER
from ptcollect.engine.call.host_cost import estimate_host_seconds
from ptcollect.engine.call.loss_scale import read_options
from ptcollect.engine.call.metrics import Traffic, by_rank
from ptcollect.engine.call.phases import CallSteps
from ptcollect.engine.call.scheduler import Posted, Task, drive
from ptcollect.engine.simulation.clock import Clock, Label, Wait
from ptcollect.engine.simulation.cluster import Backend, Cluster
from ptcollect.engine.simulation.link import Link, refuse_rate
from ptcollect.engine.simulation.network import Network, Waiting, WaitingForAll, WaitingForMail, members
from ptcollect.engine.simulation.speed import CodecSpeed, Speeds
from ptcollect.engine.simulation.timeline import Span, Timeline
from ptcollect.errors import PeerLostError, PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.history import refuse_backward_in_tree
from ptcollect.foundation.leaves.traced import has_tangent, split_tensors, strip_derivatives
from ptcollect.foundation.options import LossScale, Options, RunOptions
from ptcollect.foundation.profiling import Tracer, use_tracer
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals.func import in_transform, suspend_transforms
from ptcollect.reducers.averaging import split_evenly
from ptcollect.stages.arguments import read_pipeline
from ptcollect.stages.comm.context import simulated_axes
from ptcollect.stages.comm.requests import AllReduce, Collective, Exchange, Request
from ptcollect.stages.params import add_params
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.unused_rules import check_rules

Tree = TypeVar("Tree", default=Any)  # the default keeps a bare `Simulation` valid under --strict


@dataclass(frozen=True)
class Simulation(Generic[Tree]):
    """The results and traffic of `simulate`, as lists indexed by rank.

    >>> import torch, ptcollect as pc
    >>> run = pc.simulate(
    ...     pc.ring_reduce(), [torch.tensor([1.0, 10.0]), torch.tensor([3.0, 30.0])]
    ... )
    >>> run.trees[1], run.bytes[1], run.messages[1], run.rounds[1]
    (tensor([ 2., 20.]), 8, 2, 2)
    """

    trees: list[Tree]
    """The synchronized trees."""
    states: list[State]
    """The states for the next step."""
    bytes: list[int]
    """Payload bytes sent."""
    messages: list[int]
    """Payload messages sent."""
    rounds: list[int]
    """Exchanges and collectives made."""
    agreement_bytes: list[int]
    """Bytes of metadata sent for the consistency check."""
    seconds: list[float] | None = None
    """Each rank's simulated completion time; needs a `link`."""
    stages: list[dict[str, float]] | None = None
    """Each rank's `seconds`, broken down into waiting time by stage and compute time by codec; needs a `link`."""
    timeline: Timeline | None = None
    """The simulated times of all messages and computation; needs a `link`."""
    host_seconds: list[float] | None = field(default=None, repr=False)
    """Each rank's estimated host overhead, not part of `seconds`; needs a `link`. See `Plan.host_seconds`."""


@eager
def simulate(
    pipeline: Pipeline | str,
    trees: Sequence[Tree],
    states: Sequence[State] | None = None,
    params: Sequence[Any] | None = None,
    *,
    axes: Mapping[str, int] | None = None,
    weights: Sequence[float] | None = None,
    loss_scale: LossScale | None = None,
    missing: Literal["error", "zeros"] = "error",
    check: Literal["every_step", "off"] = "every_step",
    link: Link | None = None,
    codec_speed: CodecSpeed | Speeds | str | Path | None = None,
    nodes: int | Sequence[int | str] | None = None,
    backend: Backend = "gloo",
) -> Simulation[Tree]:
    """Run `pipeline` on ``len(trees)`` virtual ranks in this process.

    The ranks run the same code as under torch.distributed, including the consistency check. Results match real ranks
    bitwise, or up to rounding with native collectives such as `all_reduce`. No process group is needed.

    Args:
        pipeline: the pipeline to run, or its text for `parse`.
        trees: one tree per rank; left unchanged.
        states: one state per rank, from `Pipeline.init` or an earlier simulation; by default the initial state.
        params: one tree of parameters per rank, for the stages that take them; see `Pipeline.update`.
        axes: dims of a mesh and their sizes, outermost first, as in ``{"node": 2, "local": 4}``; ranks are numbered
            row by row. None: one unnamed dim.
        weights: the number of samples in each rank's tree; None: equal weights.
        loss_scale: as in `RunOptions`.
        missing: as in `RunOptions`.
        check: as in `RunOptions`.
        link: the network model; messages then take time on a virtual clock, as in `plan`. None: no timing.
        codec_speed: as in `plan`, for the computation between messages.
        nodes: the number of consecutive ranks in a node, or the node of each rank, as in ``[0, 0, 0, 1, 1]``. None:
            those of a `two_level` link, and otherwise one node.
        backend: with ``"nccl"``, buckets and algorithms are chosen as for tensors on GPUs, wherever the trees are.

    Returns:
        A `Simulation`.

    Raises:
        TypeError: `trees` is not a list of trees.
        ValueError: `trees` is empty, or the lengths of the arguments do not match.
        PipelineError: the ranks deadlock (the message lists each waiting rank, its peers and its round), a message
            does not have the length that its receiver expects, or NCCL would match it with that of another leaf.
        PtcollectError: any error that real ranks would raise; the first one that another rank's failure did not cause.

    >>> import torch, ptcollect as pc
    >>> grads = [{"w": torch.ones(2)}, {"w": torch.zeros(2)}]
    >>> pc.simulate(pc.ring_reduce(), grads).trees[0]
    {'w': tensor([0.5000, 0.5000])}
    """
    pipeline = read_pipeline("simulate", pipeline, trees, takes="pipeline, trees")
    axes = None if axes is None else dict(axes)
    _check_counts(trees, axes, states=states, params=params, weights=weights)
    n = len(trees)
    shape = {None: n} if axes is None else axes
    if in_transform() or has_tangent((trees, states, params, weights)):
        trees, states, params, weights = strip_derivatives((trees, states, params, weights))
    if pipeline._traits.unchecked_partitions:
        check_rules(pipeline, trees, "all ranks")
    if states is None:
        with suspend_transforms():
            states = [pipeline.init(tree, differentiable=False) for tree in trees]
    refuse_rate("simulate", link)
    network, cluster = Network(), Cluster("simulate", pipeline, shape, nodes, backend, link)
    same: RunOptions = {"loss_scale": loss_scale, "missing": missing, "check": check}
    given: list[RunOptions] = [{**same, "weight": None if weights is None else weights[r]} for r in range(n)]
    given_with_params = given if params is None else map(add_params, given, params)
    options = [read_options(pipeline, each) for each in given_with_params]
    calls = [(network, cluster, r, pipeline, trees[r], states[r], options[r]) for r in range(n)]
    if link is None:
        if codec_speed is not None:
            raise ValueError(
                "simulate: codec_speed only affects the simulated time, which requires a link; pass link=Link(...) too"
            )
        simulation = Simulation(**_run([_Rank(*each) for each in calls]))
    else:
        simulation = _run_on_link(pipeline, calls, link, codec_speed)
    if torch.is_grad_enabled():
        _refuse_derivatives(simulation.trees, (trees, params), weights)
    return simulation


def _refuse_derivatives(results: list[Any], inputs: Any, weights: Any) -> None:
    """If one of the `inputs` has a derivative, replace the `results` with ones whose backward pass raises."""
    variables = [x for x in split_tensors(inputs)[0] if x.requires_grad and not isinstance(x, torch.nn.Parameter)]
    variables += [tensor for tensor in split_tensors(weights)[0] if tensor.requires_grad]
    if variables:
        reason = "backward has reached a result of simulate, which has no derivative; use pc.vmap, or detach its input"
        results[:] = [refuse_backward_in_tree(tree, variables, reason) for tree in results]


def _check_counts(trees: Any, axes: Mapping[str, int] | None, **lists: Sized | None) -> None:
    """Raise unless the arguments of `simulate` all describe the same number of ranks."""
    if not isinstance(trees, Sized):
        raise TypeError(
            f"simulate: expected a list with one tree per rank, got {type(trees).__name__}; for a model on two ranks, "
            "pass [dict(model.named_parameters())] * 2"
        )
    n = len(trees)
    if n == 0:
        raise ValueError("simulate: expected one tree per rank, got none")
    if axes is not None and (required := math.prod(axes.values())) != n:
        raise ValueError(f"simulate: axes {axes} require {required} ranks, got {n} trees")
    for name, values in lists.items():
        if values is not None and len(values) != n:
            raise ValueError(f"simulate: expected {n} {name}, one per tree, got {len(values)}")


def _run_on_link(
    pipeline: Pipeline, calls: Sequence[Any], link: Link, codec_speed: CodecSpeed | Speeds | str | Path | None
) -> Simulation[Any]:
    """Run the ranks on a virtual clock. Each of `calls` holds the arguments of one `_Rank`."""
    link.check(len(calls))
    clock = Clock(link, len(calls))
    speeds = codec_speed if isinstance(codec_speed, Speeds) else Speeds(codec_speed, pipeline)
    ranks = [_TimedRank(clock, speeds, *each) for each in calls]
    round_trip = link._find_longest_latency(len(calls))  # real ranks measure it, and choose their window by it
    for rank in ranks:
        rank.endpoint.assume_round_trip(round_trip)
    found = _run(ranks, clock)
    if speeds is not codec_speed:  # `plan` passes `Speeds`, and warns itself
        speeds.warn_of_unlisted_codecs("simulate")
    seconds = [rank.time for rank in ranks]
    stages = [dict(rank.stages) for rank in ranks]
    host = [rank.host_seconds for rank in ranks]
    return Simulation(**found, seconds=seconds, stages=stages, timeline=clock.timeline, host_seconds=host)


@torch.no_grad()
@suspend_transforms()
def _run(ranks: Sequence[_Rank], clock: Clock | None = None) -> dict[str, Any]:
    """Advance every rank until it finishes, fails or blocks. Return the results, or raise on failure or deadlock."""
    try:
        if clock is not None:
            clock.run()
        while sum(rank.advance() for rank in ranks):
            pass  # some rank made progress
        failures = [rank.failure for rank in ranks if rank.failure is not None]
        if failures:
            raise next((error for error in failures if not isinstance(error, PeerLostError)), failures[0])
        if not all(rank.ended for rank in ranks):
            waiting = "\n".join(f"  {rank.waits_for()}" for rank in ranks)
            raise PipelineError(
                "simulate: deadlock, no rank can continue; every send needs a matching receive, and all ranks must "
                f"run the same collectives\n{waiting}"
            )
        trees = [rank.result.tree for rank in ranks]
        states = [rank.result.state for rank in ranks]
        return {"trees": trees, "states": states, **by_rank([rank.traffic for rank in ranks])}
    finally:
        for rank in ranks:
            rank.steps.close()


class _Rank:
    """One virtual rank."""

    tracer: Tracer | None = None

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        rank: int,
        pipeline: Pipeline,
        tree: Any,
        state: State | None,
        options: Options,
    ) -> None:
        self.network, self.cluster = network, cluster
        self.rank = rank
        self.groups = {axis: members(cluster.shape, rank, axis) for axis in cluster.shape}
        self.traffic = Traffic()
        self.checks_order = cluster.in_stream and not pipeline._traits.has_symmetric_requests
        self.started: defaultdict[Sequence[int], int] = defaultdict(int)
        self.endpoint = endpoint = cluster.make_endpoint(rank, f"rank {rank}", tree)
        call = CallSteps(pipeline, state, endpoint, options, FOR_USER)
        self.steps: Generator[Posted, None, Any] = drive(call.run(tree), self._post)
        self.handle: Waiting | None = None
        self.ended = False
        self.result: Any = None
        self.failure: Exception | None = None

    def advance(self) -> bool:
        """Run this rank until it blocks or finishes, and return whether it made progress."""
        moved = False
        while not self.ended and (self.handle is None or self.handle.ready()):
            moved = True
            self.step()
        return moved

    def step(self) -> None:
        """Run this rank up to its next wait for a request."""
        token = simulated_axes.set(self.endpoint.axes)
        try:
            with use_tracer(self.tracer):
                self.handle = next(self.steps)  # type: ignore[assignment]
        except StopIteration as end:
            self.ended, self.result = True, end.value
        except Exception as error:
            self.ended, self.failure = True, error
        finally:
            simulated_axes.reset(token)

    def waits_for(self) -> str:
        """Describe what this rank is waiting for, for the deadlock error."""
        if self.handle and not self.ended:
            return f"rank {self.rank} waits for {self.handle.describe()}"
        return f"rank {self.rank} has ended"

    def _post(self, request: Request[Any], task: Task) -> Waiting:
        axis = request.about.axis
        if isinstance(axis, tuple) and axis not in self.groups:
            self.groups[axis] = members(self.cluster.shape, self.rank, axis)
        group = self.groups.get(axis) or next(iter(self.groups.values()))
        me = group.index(self.rank)
        self.traffic.count(request, me, len(group))
        among: Sequence[int] = range(len(group))  # NCCL has a communicator for each set of ranks
        if isinstance(request, Collective):
            among, request = request.ranks, request.as_exchange()
        if isinstance(request, Exchange):
            if self.checks_order and not request.control:
                self.network.check_order(request, task.tag, (group, *among), me)
            return WaitingForMail(self.network, request, task, group, me)
        assert isinstance(request, AllReduce)  # noqa: S101  (the driver posts nothing else)
        self.started[group] += 1
        return WaitingForAll(self.network, request, task, group, me, self.started[group])


class _TimedRank(_Rank, Tracer):
    """A virtual rank that tracks its simulated time in `time`."""

    def __init__(self, clock: Clock, speeds: Speeds, *call: Any) -> None:
        super().__init__(*call)
        self.clock = clock
        self.speeds = speeds
        self.tracer = self
        self.time = self.host_seconds = 0.0
        self.stages: defaultdict[str, float] = defaultdict(float)
        clock.at(0.0, self.run_until_blocked)

    def run_until_blocked(self) -> None:
        """Run this rank until it blocks on an incomplete request, and schedule it to resume when that completes."""
        while not self.ended:
            if self.handle is not None:
                wait, stage = self.handle.wait, self.handle.request.about.stage
                if wait.done_at is None:
                    wait.then = lambda time: self.clock.at(max(time, self.time), self.run_until_blocked)
                    return
                self._pass(wait.done_at, stage, f"{stage}, round {self.handle.round}", waits=True)
            self.step()

    def trace_work(self, what: str, numbers: int) -> None:
        """Advance this rank's time by the duration of the operation `what` on `numbers` elements."""
        self._pass(self.time + self.speeds.seconds(what, numbers), what, what, waits=False)

    def _pass(self, until: float, stage: str, name: str, *, waits: bool) -> None:
        if until > self.time:
            self.stages[stage] += until - self.time
            self.clock.timeline.spans.append(Span(self.rank, self.time, until, name, waits))
            self.time = until

    def _post(self, request: Request[Any], task: Task) -> Waiting:
        handle = super()._post(request, task)
        self.host_seconds += estimate_host_seconds(request, in_stream=self.cluster.in_stream)
        label = Label(request.about.stage, request.about.leaf, task.round)
        if isinstance(handle, WaitingForMail):
            self._time_exchange(handle, label)
        else:
            self._time_all_reduce(handle, label)
        return handle

    def _time_exchange(self, mail: WaitingForMail, label: Label) -> None:
        mail.wait = Wait(len(mail.sends) + len(mail.boxes), self.time)
        for box in mail.boxes.values():
            self.clock.receive(box, self.time, mail.wait.part)
        # Connections share a port; one after another, around the ranks from here, messages take as long altogether.
        for peer in sorted(mail.sends, key=lambda peer: (peer - mail.me) % len(mail.group)):
            box, size = mail.sends[peer][0], mail.request.send[peer].data.numel()
            self.clock.send(box, self.rank, mail.group[peer], size, self.time, label, mail.wait.part)

    def _time_all_reduce(self, handle: WaitingForAll, label: Label) -> None:
        group, tensor, waiting = handle.group, handle.request.tensor, self.network.waiting[handle.key]

        def join() -> None:
            waiting[handle.me] = handle.wait
            if len(waiting) == len(group):
                sizes = [(b - a) * tensor.element_size() for a, b in split_evenly(tensor.numel(), len(group))]
                done = [waiting[place].part for place in range(len(group))]
                self.clock.ring(group, sizes, label, done)

        self.clock.at(self.time, join)
