"""Runs a random program on virtual ranks in seeded orders of events, and compares each run with a direct call."""

import contextlib
import copy
import random
from functools import partial
from typing import NamedTuple
from unittest import mock

import optree
import torch

import ptcollect as pc
from ptcollect.engine.call import scheduler as schedule
from ptcollect.engine.call.order import Order
from ptcollect.engine.simulation.cluster import Cluster
from ptcollect.stages.comm import buckets, window
from ptcollect.stages.traits import Traits
from tests.random_programs import options as programs
from tests.random_programs.gradients import make_gradients, make_templates
from tests.random_programs.oracle import Oracle
from tests.random_programs.pipelines import build_pipeline
from tests.timing.blocking_rank import BlockingRank
from tests.timing.network import Network
from tests.timing.virtual_rank import CALLERS, VirtualRank

SMALL_SHAPES = ((), (0,), (3,), (7, 5), (12, 16), (60,), (4, 6, 2, 3), (257,), (16, 8))
RARE_WORLDS = ("aaab", "aaabbb", "aabbcc", "aaaaaa")
# Timing matters only with several ranks and several buckets.
OPTIONS = programs.OPTIONS | {
    "world": ("aa", "aa", "aa", "ab", "aaa", "aaa", "aab", "aaaa", "aabb", "aabb", "abab") * 3 + RARE_WORLDS,
    "backend": ("gloo", "gloo", "nccl"),
    "leaf_count": (3, 4, 4, 5, 6, 8),
    "shapes": (SMALL_SHAPES, SMALL_SHAPES, programs.EQUAL_SHAPES, programs.EQUAL_SHAPES, programs.LONG_SHAPES),
    "buckets": (None, "512B", "512B", "512B", 1024, "8MiB"),
    "thresholds": ("real", "tiny", "tiny"),
    "blocks": (None,) * 15 + ("before", "after", "both"),
    "adapter": ("attach",),
}
# Only on a flat group with tags can buckets overtake each other, so half of the programs run there.
OVERTAKING = OPTIONS | {
    "world": ("aa", "aa", "aa", "ab", "aaa", "aaa"),
    "backend": ("gloo",),
    "leaf_count": (4, 5, 6),
    "buckets": (None, "512B", "512B", "512B"),
    "shard": (None,),
    "reducer": ("average", "average", "ring", "all_to_all", "all_gather", "senders", "same peers", "copied ring"),
}
# On several nodes, ranks whose requests differ must not order them by level.
ON_NODES = OPTIONS | {
    "world": ("aabb", "aabb", "aabb", "abab", "aabbcc"),
    "backend": ("gloo",),
    "leaf_count": (4, 5, 6),
    "buckets": (None, None, "512B"),
    "shard": (None, "nodes", "nodes"),
    "codec": (None, None, "sqrt8"),
    "reducer": (
        "average",
        "average",
        "average",
        "all_to_all",
        "ring",
        "auto",
        "through root",
        *programs.LEADER_REDUCERS,
    ),
}
# Each entry has options and the themes to draw from. One that is listed twice is drawn twice as often.
FAMILIES = (
    *[(OPTIONS, ("any", "any", "residuals", "unused", "widening", "recipes", "custom transforms", "custom reducers"))]
    * 3,
    (OPTIONS, ("custom codecs",)),
    (OVERTAKING, ("custom codecs", "pieces", "pieces")),
    *[(OVERTAKING, ("any", "widening", "widening", "widening", "recipes", "custom transforms"))] * 5,
    *[(ON_NODES, ("routes", "routes", "any"))] * 2,
)
MIN_RUNS, MAX_RUNS = 3, 8  # of each program
WINDOWS = (None, 1024, 4096, 16384)  # bytes
SPEEDS = (1, 30, 1000)


def draw_program(name):
    return programs.draw_program(name, *random.Random(f"options of {name}").choice(FAMILIES))


@contextlib.contextmanager
def shrink_window(size):
    """Make a window of `size` bytes limit the tiny buckets, as the real one limits real buckets."""
    if size is None:
        yield
        return
    limits = {"MIN_SIZE": size // 64, "UNKNOWN_SIZE": size // 4, "NODE_LIMIT": size // 8, "_MANY_BUCKETS": 4}
    with mock.patch.multiple(schedule, **limits), mock.patch.multiple(window, MIN_WINDOW=size, _RATE=0):
        yield


class Run(NamedTuple):
    """The outcome of all steps of a program."""

    outputs: list
    """For each step, each rank's state and result."""
    buckets: set
    """The step and the paths of each bucket that was sent."""
    description: str = "a direct call"
    order: Order = Order.OLDEST_FIRST


@contextlib.contextmanager
def record_buckets(outputs):
    """Record each bucket with its step, which is the number of `outputs` so far."""
    found, find_plan = set(), buckets.find_bucket_plan

    def record(bucket, *arguments):
        found.add((len(outputs), bucket.paths))
        return find_plan(bucket, *arguments)

    with mock.patch.object(buckets, "find_bucket_plan", record):
        yield found


def check_program(program):
    """Check several runs of `program`, and return the number of interleavings: one for each call."""
    with programs.set_up(program), torch.no_grad():
        pipelines = build_pipelines(program)
        direct, runs = run_unless_deadlocked(program, pipelines, call_directly), []
        for index in range(MAX_RUNS):
            run = run_unless_deadlocked(program, pipelines, partial(run_interleaved, seed=f"{program.name}:{index}"))
            if run is not None:
                runs.append(run)
                check_last_run(program, direct, runs)
            # Programs whose buckets may overtake each other have the most interleavings that differ.
            if index + 1 >= MIN_RUNS and not any(run.order is Order.BY_TAG for run in runs):
                break
    return len(runs) * len(program.steps)


def build_pipelines(program):
    """Return a pipeline for each rank. Real ranks share no object, and so nothing that the engine stores in one."""
    return [build_pipeline(program, rank) for rank in range(program.world_size)]


def run_unless_deadlocked(program, pipelines, run):
    """Return ``run(program, pipelines)``, or None after a deadlock that the program itself causes."""
    try:
        return run(program, pipelines)
    except (AssertionError, pc.PipelineError) as error:
        if programs.is_stated_deadlock(program, error) and deadlocks_without_levels(program, run):
            return None
        raise


def deadlocks_without_levels(program, run):
    """Return whether `run` also deadlocks if the scheduler assumes nothing about the ranks' requests."""
    with mock.patch.object(Traits, "has_symmetric_requests", False):
        try:
            run(program, build_pipelines(program))
        except (AssertionError, pc.PipelineError) as error:
            return programs.is_stated_deadlock(program, error)
    return False


def check_last_run(program, direct, runs):
    """Compare the last of `runs` with the direct call, or with the oracle if that call's bits do not apply."""
    if direct is not None and program.codec not in programs.NOISY_CODECS:
        reference = choose_reference(program, direct, runs)
        compare_runs(runs[-1], reference)
        if reference is direct:
            return
    oracle = Oracle(program)
    for step, outputs in zip(program.steps, runs[-1].outputs, strict=True):
        states, results = zip(*outputs, strict=True)
        oracle.check_step(step, make_gradients(program, step), results, states)


def choose_reference(program, direct, runs):
    """Return the run whose bits the last of `runs` must have: the direct call, apart from the exception in law 7."""
    is_widened = any(dtype.itemsize == 2 for dtype in program.dtypes) and not direct.buckets <= runs[-1].buckets
    return next(run for run in runs if run.buckets == runs[-1].buckets) if is_widened else direct


def call_directly(program, pipelines):
    pipeline = pipelines[0]  # `simulate` takes one for all ranks
    options = {"axes": program.axes, "nodes": list(program.world), "backend": program.backend}
    options |= {"loss_scale": program.scale, "missing": "zeros"}
    states, outputs = [pipeline.init(make_templates(program))] * program.world_size, []
    with record_buckets(outputs) as found:
        for step in program.steps:
            simulation = pc.simulate(pipeline, make_gradients(program, step), states, weights=step.weights, **options)
            states = simulation.states
            outputs.append(list(zip(states, simulation.trees, strict=True)))
    return Run(outputs, found)


def run_interleaved(program, pipelines, seed):
    rng = random.Random(seed)
    with shrink_window(rng.choice(WINDOWS)):
        return run_steps(program, pipelines, rng)


def run_steps(program, pipelines, rng):
    """Run all steps of `program` with one transport and one caller."""
    transport = "nccl" if program.backend == "nccl" else rng.choice(("gloo", "gloo", "sockets"))
    network, caller = Network(transport), rng.choices(CALLERS, (1, 3, 2, 1))[0]
    shape = program.axes or {None: program.world_size}
    cluster = Cluster("timing", pipelines[0], shape, list(program.world), program.backend, None)
    make_rank = partial(BlockingRank, entries=[[] for _ in pipelines]) if program.blocks else VirtualRank
    ranks = [
        make_rank(rank, cluster, network, pipeline, make_templates(program), caller)
        for rank, pipeline in enumerate(pipelines)
    ]
    is_certain = caller == "DDP hook" and not program.missing
    check = "every_step" if caller == "direct call" else program.check
    backward_orders, outputs = draw_backward_orders(rng, list(program.leaves), len(ranks)), []

    def call(step, late_rank=None):
        for rank, gradients in zip(ranks, make_gradients(program, step), strict=True):
            weight = None if step.weights is None else step.weights[rank.rank]
            options = {"loss_scale": program.scale, "missing": "zeros", "weight": weight, "check": check}
            order = backward_orders[rank.rank]
            rank.begin_call(gradients, order, options, is_certain=is_certain, changes_late=rank is late_rank)
        interleave(ranks, network, rng)

    with record_buckets(outputs) as found:
        for step in program.steps:
            if caller == "early call of HSDP" and rng.random() < 0.3:
                call(step, late_rank=rng.choice(ranks))
                assert all(rank.must_repeat for rank in ranks), "a late change of a gradient is not reported"
            call(step)
            if program.outer in programs.CUSTOM_TRANSFORMS and caller != "direct call":
                orders = [rank.arrivals.taken for rank in ranks]
                assert orders[1:] == orders[:-1], f"a custom transform gets its buckets in different orders: {orders}"
            outputs.append([(copy.deepcopy(rank.state), rank.result) for rank in ranks])  # residuals are reused
    return Run(outputs, found, f"the {caller} on {transport} with {ranks[0].order}", ranks[0].order)


def draw_backward_orders(rng, paths, world_size):
    """Return the order in which each rank's backward pass produces the gradients."""
    kind = rng.choice(("reverse", "shuffled", "shuffled", "different"))
    if kind == "different":
        return [rng.sample(paths, len(paths)) for _ in range(world_size)]
    return [paths[::-1] if kind == "reverse" else rng.sample(paths, len(paths))] * world_size


def interleave(ranks, network, rng):
    """Run the ranks' calls to their end, and assert that all of them get there."""
    try:
        run_events(ranks, network, rng)
        waits = [f"rank {rank.rank} waits for {rank.describe_wait()}" for rank in ranks if rank.result is None]
    finally:
        for rank in ranks:
            rank.close()
    assert not waits, "\n".join([f"deadlock on {network.transport} with {ranks[0].order}", *waits])
    assert not network.list_unmatched(), f"messages without a receiver: {network.list_unmatched()}"


def run_events(ranks, network, rng):
    """Let the threads and links take turns until none can. Their speeds differ widely, and change."""
    speeds = {}
    while True:
        events = [(("call", rank.rank), rank.resume) for rank in ranks if rank.can_resume]
        events += [(("backward", rank.rank), rank.produce_gradient) for rank in ranks if rank.undelivered]
        events += [(("link", each.sender), partial(network.deliver, each)) for each in network.list_ready_channels()]
        if not events:
            break
        if rng.random() < 0.03:
            speeds.clear()
        for actor, _ in events:
            if actor not in speeds:
                speeds[actor] = rng.choice(SPEEDS)
        ((_, run_event),) = rng.choices(events, [speeds[actor] for actor, _ in events])
        run_event()


def compare_runs(run, reference):
    paths, values, _ = optree.tree_flatten_with_path(run.outputs)
    expected = dict(zip(*optree.tree_flatten_with_path(reference.outputs)[:2], strict=True))
    assert set(paths) == expected.keys(), f"{run.description} has other entries: {set(paths) ^ expected.keys()}"
    for path, value in zip(paths, values, strict=True):
        step, rank, part, *keys = path
        assert have_same_bits(value, expected[path]), (
            f"in step {step}, rank {rank}'s {('state', 'result')[part]} at {keys} differs between {run.description} "
            f"and {reference.description}"
        )


def have_same_bits(first, second):
    if not isinstance(second, torch.Tensor):
        return first == second
    if first.dtype != second.dtype or first.shape != second.shape:
        return False
    return torch.equal(first, second) or bool(((first == second) | (first.isnan() & second.isnan())).all())
