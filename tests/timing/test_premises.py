"""The premises of the scheduler's orders hold by construction, or a breach is reported."""

import itertools
import random
import sys
import time
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch

import ptcollect as pc
from ptcollect.engine.call.arrivals import Arrivals
from ptcollect.engine.call.order import Order, choose_order
from ptcollect.engine.call.scheduler import TAG_LIMIT, compute_tag
from ptcollect.engine.call.usage import Usage
from ptcollect.engine.distributed.driver import Driver
from ptcollect.engine.distributed.transfers import FromBackward, Transfer
from ptcollect.engine.simulation.cluster import Cluster
from ptcollect.foundation.heap import list_classes
from ptcollect.foundation.value import is_own_code
from ptcollect.stages.comm.requests import About, Arrival, Exchange, Fork
from ptcollect.transforms.linear import Linear
from tests.random_programs.custom_stages import average_part, list_peers, root_avg
from tests.support.ranks import on_ranks
from tests.timing.interleavings import interleave, shrink_window
from tests.timing.network import Network
from tests.timing.virtual_rank import VirtualRank


def run_during_backward(pipeline, sizes, world_size, seed=0, make_rank=VirtualRank, transport="gloo"):
    """Return each virtual rank's means of leaves with these `sizes`. Leaf i holds i + 10 * rank."""
    rng, network = random.Random(seed), Network(transport)
    cluster = Cluster("timing", pipeline, {None: world_size}, None, "gloo", None)
    templates = {f"p{index}": torch.zeros(size) for index, size in enumerate(sizes)}
    ranks = [make_rank(rank, cluster, network, pipeline, templates, "DDP hook") for rank in range(world_size)]
    for rank in ranks:
        gradients = {path: leaf + index + 10 * rank.rank for index, (path, leaf) in enumerate(templates.items())}
        rank.begin_call(gradients, rng.sample(list(templates), len(sizes)), {}, is_certain=True)
    interleave(ranks, network, rng)
    return [[leaf.unique().item() for leaf in rank.result.values()] for rank in ranks]


# Tags.


def test_each_position_in_a_tree_of_forks_has_its_own_tag():
    indices = (0, 1, 7, 8, 9, 63, 64, 72, 4096)
    positions = [each for depth in range(4) for each in itertools.product(indices, repeat=depth)]
    assert len(set(map(compute_tag, positions))) == len(positions)


def test_a_position_fits_if_its_indices_have_seven_octal_digits():
    assert max(map(compute_tag, [(7,) * 7, (8**7 - 1,), (511, 7, 511)])) < TAG_LIMIT


def test_nested_partitions_do_not_slow_a_leaf_in_pieces():
    tree = {f"l{i:03}": torch.empty(64, device="meta") for i in range(70)}
    tree["z"] = torch.empty(128256, 2048, device="meta")
    link = pc.two_level(pc.Link(1e10, 1e-5), pc.Link(1.25e9, 0.05), 2)
    inner = pc.chain(pc.shard(), pc.compress("int8"), pc.all_to_all_avg())
    flat = pc.partition({"l000": pc.average(), "l001": pc.average(), "*": inner})
    nested = pc.partition({"l000": pc.average(), "*": pc.partition({"l001": pc.average(), "*": inner})})
    runs = [pc.simulate(each, [tree] * 4, link=link, nodes=2) for each in (flat, nested)]
    assert max(runs[1].seconds) < 1.05 * max(runs[0].seconds)  # simulated times


@pc.reducer(same_peers=True)
async def halving_avg(x, comm, *, depth=0):
    return await average_part(x, comm, 0, depth)


@pytest.mark.parametrize("depth", [1, 3, 6])
def test_forks_of_any_depth_give_the_mean_in_any_order_of_events(depth):
    for seed in range(3):
        assert run_during_backward(halving_avg(depth), [64] * 3, 2, seed) == [[5.0, 6.0, 7.0]] * 2


@on_ranks(2)
def test_forks_that_are_too_deep_for_the_tags_of_gloo_give_the_mean(rank, n):
    leaves = [torch.arange(256.0) + 10 * rank] * 2
    assert torch.equal(halving_avg(8)(leaves)[1], torch.arange(256.0) + 5)


@pytest.mark.parametrize("depth", [0, 1, 2, 3])
def test_tags_do_not_depend_on_the_tasks_that_only_one_rank_has(depth):
    async def do_nothing():
        pass

    @pc.reducer
    async def prepared_avg(x, comm):
        if comm.rank == 0:
            await comm.fork([do_nothing(), do_nothing()])
        return await average_beside_local_tasks(x, comm, depth)

    async def average_beside_local_tasks(x, comm, depth):
        if depth:
            return (await comm.fork([average_beside_local_tasks(x, comm, depth - 1)]))[0]
        local_tasks = [do_nothing() for _ in range(70 * comm.rank)]
        return (await comm.fork([average_part(x, comm, 0, 1), *local_tasks]))[0]

    trees = [[torch.full((4,), 2.0 * rank), torch.full((4,), 4.0 * rank)] for rank in range(2)]
    assert [leaf[0].item() for leaf in pc.simulate(prepared_avg(), trees).trees[0]] == [1.0, 2.0]


@on_ranks(2)
def test_buckets_that_a_stage_widens_are_not_swapped_on_a_slower_rank(rank, n):
    forward = [4, 5, 6, 7, 0, 1, 2, 3, 8, 9, 10, 11]
    model = torch.nn.ParameterList(torch.zeros(1024, dtype=torch.float16) for _ in forward)
    for param in model:
        param.register_hook(lambda _: time.sleep(0.1 if rank else 0.025))
    pipeline = pc.chain(pc.bucketize("8KiB"), pc.clip_by_value(1000.0), pc.ring_reduce())
    handle = pc.attach(pipeline, model, weight=lambda: 1)
    sum(model[i].float().sum() * (i + 100 * rank) for i in forward).backward()
    handle.remove()
    assert [param.grad[-1].item() for param in model] == [i + 50.0 for i in range(12)]


# The same peers.


@pytest.mark.parametrize(
    ("text", "world_size", "may_overtake"),
    [
        ("dense", 2, True),
        ("dense", 3, False),  # a ring for large buckets, and an all-to-all for small ones
        ("dense", 8, False),
        ("dense", 9, True),
        ("sqrt8", 4, True),
        ("chain(shard(), compress('bf16'), average())", 4, True),
        ("chain(compress('bf16'), piecewise({0: average(), 9: ring_reduce()}))", 4, True),
        ("chain(ring_reduce(), all_reduce())", 4, True),
        ("bucketize()(chain(ring_reduce(), all_to_all_avg()))", 4, False),
        ("all_reduce()", 2, False),
    ],
)
@pytest.mark.filterwarnings("ignore:.*averages twice")
def test_buckets_overtake_only_if_all_have_the_same_peers(text, world_size, may_overtake):
    pipeline = pc.parse(text)
    endpoint = Cluster("timing", pipeline, {None: world_size}, None, "gloo", None).make_endpoint(0, "rank 0", [])
    assert (choose_order(pipeline, endpoint) is Order.BY_TAG) == may_overtake


def test_a_custom_pipeline_may_all_reduce_during_backward():
    class leafwise_mean(pc.Pipeline):
        sends = leafwise = consensus = True
        axis = None

        async def apply(self, tree, state, context):
            return {path: await context.all_reduce(leaf / context.size) for path, leaf in tree.items()}, state

    for seed in range(5):
        assert run_during_backward(leafwise_mean(), [4] * 3, 2, seed) == [[5.0, 6.0, 7.0]] * 2


@pc.reducer(same_peers=True)
async def summed(x, comm):
    async def average_half(half):
        return await comm.all_reduce(half / comm.size)

    return torch.cat(await comm.fork([average_half(half) for half in x.chunk(2)]))


def test_an_all_reduce_under_the_same_peers_declaration_raises():
    with pytest.raises(pc.PipelineError, match=r"summed \(.*test_premises.py.*makes an all-reduce.*remove same_peers"):
        run_during_backward(summed(), [4] * 3, 2)


def test_peers_that_change_under_the_same_peers_declaration_raise():
    @pc.reducer(same_peers=True)
    async def one_peer_at_a_time(x, comm):
        total = x.clone()
        for distance in range(1, comm.size):
            target, source = (comm.rank + distance) % comm.size, (comm.rank - distance) % comm.size
            total += comm.decode((await comm.exchange(send={target: comm.encode(x)}, recv={source: len(x)}))[source])
        return total / comm.size

    with pytest.raises(pc.PipelineError, match=r"one_peer_at_a_time.*changes its peers.*remove same_peers"):
        run_during_backward(one_peer_at_a_time(), [4, 4], 3)


def test_a_subclass_that_overrides_update_does_not_inherit_the_same_peers_declaration():
    class counted(type(pc.momentum(0.5))):
        async def update(self, inner, tree, state, context):
            await context.all_reduce(torch.ones(1))
            return await super().update(inner, tree, state, context)

    assert pc.momentum(0.5).same_peers
    assert run_during_backward(pc.chain(counted(0.5), pc.average()), [4] * 3, 2) == [[2.5, 3.0, 3.5]] * 2


def test_all_built_in_transforms_declare_the_same_peers():
    kinds = [kind for kind in list_classes(pc.Transform) if is_own_code(kind) and not kind.same_peers]
    # A class from a doctest has the name of a module of the package, but is not in that module.
    kinds = [kind for kind in kinds if vars(sys.modules[kind.__module__]).get(kind.__name__) is kind]
    assert {kind.__name__ for kind in kinds} - {"_BatchedLowRank"} == {
        "Transform",
        "Prefix",
        "LatePartition",
        "FunctionTransform",
        "NodeMeans",
    }


def test_a_subclass_of_a_built_in_transform_does_not_inherit_the_same_peers_declaration():
    class negated(Linear):
        there = back = staticmethod(torch.neg)

    class declared(negated):
        same_peers = True

    assert [kind.same_peers for kind in (Linear, negated, declared)] == [True, False, True]


@pytest.mark.parametrize(
    ("reducer", "world_size"),
    [(pc.ring_reduce(), 2), (pc.ring_reduce(), 3), (halving_avg(), 3), (pc.all_to_all_avg(), 3), (pc.average(), 3)],
    ids=str,
)
def test_a_custom_transform_may_block_in_a_collective_of_its_own(reducer, world_size):
    class BlockingRank(VirtualRank):
        @property
        def can_resume(self):
            return barriers[self.rank] == min(barriers) and super().can_resume

    @pc.transform(consensus=True, leafwise=True)
    async def enter_barriers(tree, reduce):
        rank = int(next(iter(tree.values()))[0]) // 10
        barriers[rank] += 1
        means = await reduce(tree)
        barriers[rank] += 1
        return means

    pipeline = pc.chain(enter_barriers(), reducer)
    endpoint = Cluster("timing", pipeline, {None: world_size}, None, "gloo", None).make_endpoint(0, "rank 0", [])
    assert choose_order(pipeline, endpoint) is Order.BY_LEVEL
    for seed in range(4):
        barriers = [0] * world_size
        with shrink_window(64):
            means = run_during_backward(pipeline, [6] * 7, world_size, seed, BlockingRank, "sockets")
        assert means == [[5.0 * (world_size - 1) + index for index in range(7)]] * world_size


@pytest.mark.parametrize("reductions", [1, 2])
def test_a_custom_transform_runs_in_the_same_order_in_any_order_of_events(reductions):
    @pc.transform(consensus=True, leafwise=True)
    async def record(tree, reduce):
        ((path, leaf),) = tree.items()
        calls = calls_by_rank[int(leaf[0]) // 10]
        calls.append(path)
        for _ in range(reductions):
            means = await reduce(tree)
            calls.append(path)
        return means

    orders = set()
    for seed in range(8):
        calls_by_rank = [[], [], []]
        with shrink_window(64):
            run_during_backward(pc.chain(record(), pc.all_to_all_avg()), [6] * 7, 3, seed)
        orders.update(map(tuple, calls_by_rank))
    assert len(orders) == 1


def test_buckets_do_not_overtake_if_a_custom_transform_may_remove_the_codec():
    class uncompressed(pc.Transform):
        consensus = leafwise = same_peers = True

        async def update(self, inner, tree, state, context):
            result, inner_state = await inner.apply(tree, state["inner"], context.replace(codec=None))
            return result, {"inner": inner_state}

    pipeline = pc.chain(pc.compress("int8"), uncompressed(), pc.average())
    assert run_during_backward(pipeline, [4, 1 << 19], 3) == [[10.0, 11.0]] * 3


def test_check_pipeline_rejects_an_all_reduce_under_the_same_peers_declaration():
    class summed(pc.Transform):
        consensus = leafwise = same_peers = True

        async def update(self, inner, tree, state, context):
            await context.all_reduce(torch.ones(1))
            result, inner_state = await inner.apply(tree, state["inner"], context)
            return result, {"inner": inner_state}

    with pytest.raises(AssertionError, match=r"summed\(\) calls context.all_reduce; remove `same_peers`"):
        pc.testing.check_pipeline(pc.chain(summed(), pc.average()), steps=1)


# A waiting rank still starts the buckets that become ready.


def test_a_bucket_starts_if_the_last_gradient_arrives_just_after_the_scheduler_has_looked_for_it():
    class LateArrivals(Arrivals):
        def there(self, paths):
            answer = super().there(paths)
            if "first" in started and not answer:
                self.deliver_one("second", torch.zeros(1))
            return answer

    class WaitForSecond(Transfer):
        """A transfer whose peer is waiting for the second bucket."""

        def __init__(self):
            pass

        def __str__(self):
            return "a transfer"

        def is_done(self):
            return "second" in started

        def wait(self):
            deadline = time.monotonic() + 20
            while not self.is_done():
                assert time.monotonic() < deadline, "the second bucket never starts"
                time.sleep(0.001)

        def result(self):
            return {}

    def post(request, task):
        if isinstance(request, Arrival):
            return FromBackward(request, timedelta(seconds=20))
        started.append(request.about.leaf)
        return WaitForSecond()

    async def send_bucket(path):
        await Arrival(About(), arrivals, [path])
        await Exchange(About(leaf=path), {}, {}, torch.device("cpu"), {}, control=False)

    async def send_both():
        await Fork(About(), [send_bucket("first"), send_bucket("second")])

    started, like = [], dict.fromkeys(["first", "second"], torch.zeros(1))
    arrivals = LateArrivals(like, Usage(frozenset(like)), certain=True)
    arrivals.deliver_one("first", torch.zeros(1))
    driver = Driver(SimpleNamespace(waits=0))
    try:
        list(driver.run(send_both(), post, Order.BY_TAG, arrivals))
    finally:
        driver.stop(5)
    assert started == ["first", "second"]


# The same order of messages on NCCL.


def test_the_rules_of_a_partition_take_turns_on_nccl_beside_a_reducer_with_unequal_requests():
    trees = [{"a": torch.full((6,), 3.0 * rank), "b": torch.full((6,), 6.0 * rank)} for rank in range(3)]
    run = pc.simulate(pc.partition({"a": pc.ring_reduce(), "b": root_avg()}), trees, backend="nccl")
    assert [leaf.unique().item() for leaf in run.trees[0].values()] == [3.0, 6.0]


def test_simulate_reports_messages_that_nccl_would_match_with_another_leaf():
    @pc.reducer
    async def hesitant_avg(x, comm):
        if comm.rank == 0 and comm.about.leaf == "a":
            await comm.exchange(send={}, recv={})
        (peer,) = list_peers(comm)
        packets = await comm.exchange(send={peer: comm.encode(x)}, recv={peer: len(x)})
        return (x + comm.decode(packets[peer])) / 2

    trees = [{"a": torch.tensor([2.0 * rank]), "b": torch.tensor([4.0 * rank])} for rank in range(2)]
    assert pc.simulate(hesitant_avg(), trees).trees[0] == {"a": 1.0, "b": 2.0}
    with pytest.raises(pc.PipelineError, match=r"in another order.*NCCL would mix them up; make equally many requests"):
        pc.simulate(hesitant_avg(), trees, backend="nccl")
