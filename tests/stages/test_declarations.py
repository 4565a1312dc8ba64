"""Adapters treat custom stages by what they declare, and a composition is validated by what each stage receives."""

import copy
import math
from dataclasses import dataclass

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from tests.adapters.replicas import (
    MEAN,
    Reference,
    assert_close,
    build_model,
    build_sgd,
    compute_loss,
    flatten,
    train,
)
from tests.support.ranks import on_ranks

RING = pc.ring_reduce()


@pc.reducer(consensus=False)
async def left_neighbor_avg(x, comm):
    left, right = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
    received = await comm.exchange(send={right: comm.encode(x)}, recv={left: x.numel()})
    return (x + comm.decode(received[left])) / 2


async def direct_avg(x, comm):
    peers, own = [rank for rank in range(comm.size) if rank != comm.rank], comm.encode(x)
    packets = await comm.exchange(send=dict.fromkeys(peers, own), recv=dict.fromkeys(peers, x.numel()))
    packets[comm.rank] = own
    return sum(comm.decode(packets[rank]) for rank in range(comm.size)) / comm.size


@dataclass(frozen=True, repr=False)
class squash(pc.Transform):
    """Average tanh(g) in place of g."""

    async def update(self, inner, tree, state, comm):
        return await inner.apply({path: leaf.tanh() for path, leaf in tree.items()}, state, comm)


@dataclass(frozen=True, repr=False)
class elementwise_squash(squash):
    elementwise = True


def start(pipeline):
    model = build_model()
    optimizer = build_sgd(model)
    return model, optimizer, pc.attach(pipeline, model, optimizer)


@on_ranks(3)
def test_custom_gossip_runs_on_the_weights(rank, n):
    model, optimizer, _ = start(left_neighbor_avg())
    train(model, optimizer, range(3))
    reference = Reference(n, every=99)
    for step in range(3):
        rows = torch.stack([flatten(each) for each in reference.train([step]).models])
        for each, row in zip(reference.models, (rows + rows.roll(1, 0)) / 2, strict=True):
            torch.nn.utils.vector_to_parameters(row, each.parameters())
    assert_close(model, reference.models[rank])


@on_ranks(3)
def test_finish_takes_the_median_if_the_reducer_is_robust(rank, n):
    rows = torch.stack([flatten(each) for each in Reference(n, every=99).train(range(2)).models])
    for options, is_robust in (
        ({}, False),
        ({"robust": True}, True),
        ({"averages": "unweighted"}, True),
        ({"averages": "unweighted", "robust": False}, False),
    ):
        model, optimizer, handle = start(pc.chain(pc.local_sgd(4), pc.reducer(**options)(direct_avg)()))
        train(model, optimizer, range(2))
        handle.finish()
        assert_close(model, [rows.median(0).values if is_robust else rows.mean(0)])


@on_ranks(2)
def test_a_custom_mean_and_an_elementwise_stage_run_between_shards(rank, n):
    model, mean = fully_shard(build_model(), mesh=init_device_mesh("cpu", (n,))), pc.reducer(direct_avg)()
    for refused in (pc.chain(squash(), mean), left_neighbor_avg(), pc.reducer(averages="unweighted")(direct_avg)()):
        with pytest.raises(pc.PipelineError, match=r"cannot run between shards|leaves ranks with different gradients"):
            pc.sync_fsdp(refused, model)
    exact = build_model().double()
    rows = torch.stack([flatten(torch.autograd.grad(compute_loss(exact, 0, r), [*exact.parameters()])) for r in (0, 1)])
    for pipeline, expected in ((mean, rows.mean(0)), (pc.chain(elementwise_squash(), mean), rows.tanh().mean(0))):
        handle = pc.attach(pipeline, model)
        model.zero_grad()
        compute_loss(model, 0, rank).backward()
        assert_close([param.grad for param in model.parameters()], [expected])
        handle.remove()


BF16 = pc.chain(pc.compress("bf16"), RING)
HARMFUL = {
    "codec": (pc.chain(pc.local_sgd(2), BF16), "receives weights and rounds them"),
    "warm_up": (pc.piecewise({0: BF16, 100: pc.chain(pc.diloco(2), RING)}), "receives weights and rounds them"),
    "sum": (pc.chain(pc.local_sgd(2), pc.ring_reduce(op="sum")), "would multiply the weights by the number of ranks"),
}


@pytest.mark.parametrize("name", HARMFUL)
def test_a_stage_that_harms_weights_gives_a_warning(name):
    pipeline, harm = HARMFUL[name]
    with pytest.warns(RuntimeWarning, match=rf"{harm}.*put it after diloco\(every, outer=sgd\(1.0\)\)") as caught:
        start(pipeline)
    assert [each.filename for each in caught] == [__file__]


@on_ranks(2)
def test_a_codec_after_diloco_keeps_small_updates(rank, n):
    def build_optimizer(model):
        return torch.optim.SGD(model.parameters(), lr=1e-4)

    def measure_error(pipeline):
        model = build_model()
        optimizer = build_optimizer(model)
        pc.attach(pipeline, model, optimizer)
        train(model, optimizer, range(6))
        return (flatten(model) - expected).abs().max()

    expected = flatten(Reference(n, 2, build_optimizer=build_optimizer).train(range(6)).models[rank])
    with pytest.warns(RuntimeWarning, match="small updates are lost"):
        assert measure_error(HARMFUL["codec"][0]) > 1e-4
    assert measure_error(pc.chain(pc.diloco(2, outer=pc.sgd(1.0)), BF16)) < 5e-6


@on_ranks(2, bad=(math.nan, math.inf))
def test_zeros_never_replace_weights(rank, n, bad):
    skip = pc.chain(pc.skip_nonfinite(zeros=True), MEAN)

    def run_until_bad_round(stage):
        model, optimizer, handle = start(pc.chain(stage, skip))
        train(model, optimizer, range(3))
        if rank == 1:
            model[2].bias.detach()[0] = bad
        model.zero_grad()  # the next step changes nothing, and ends a round
        return model, optimizer, handle

    model, optimizer, handle = run_until_bad_round(pc.local_sgd(2))
    weights, state = flatten(model), copy.deepcopy(handle.state)
    with pytest.raises(pc.NonFiniteError, match=r"no stage keeps global weights.*after diloco\(every, outer=sgd"):
        optimizer.step()
    torch.testing.assert_close(flatten(model), weights, rtol=0, atol=0, equal_nan=True)
    assert handle.state == state

    model, optimizer, handle = run_until_bad_round(pc.diloco(2, outer=pc.sgd(1.0)))
    optimizer.step()
    assert_close(model, Reference(n, 2).train(range(2)).models[rank])
    assert handle.metrics()["skipped"] == 1


def build_streaming(every=4, fragments=2, delay=1):
    return pc.chain(pc.streaming_diloco(every, fragments=fragments, delay=delay), MEAN)


def build_phases(boundary):
    return pc.piecewise({0: pc.chain(pc.local_sgd(1), MEAN), boundary: pc.chain(pc.diloco(2), MEAN)})


@on_ranks(2)
def test_options_that_give_the_state_its_meaning_are_checked_on_load(rank, n):
    for original, same, changed in (
        (
            build_streaming(),
            build_streaming(),
            {
                "fragments=2.*fragments=1": build_streaming(fragments=1),
                "delay=1.*delay=0": build_streaming(delay=0),
                "every=4.*every=6": build_streaming(every=6),
            },
        ),
        (build_phases(2), build_phases(2), {"piece=1.*piece=0": build_phases(6)}),
        (build_phases(10), build_phases(12), {"piece=0.*piece=1": build_phases(2)}),  # a later boundary may move
    ):
        model, optimizer, handle = start(original)
        train(model, optimizer, range(4))
        saved = copy.deepcopy(handle.state_dict(gather=False))
        for message, pipeline in changed.items():
            other, _, other_handle = start(pipeline)
            with pytest.raises(pc.PipelineError, match=f"was saved with {message}"):
                other_handle.load_state_dict(saved)
            assert_close(other, build_model(), atol=0)
        resumed = start(same)
        resumed[2].load_state_dict(saved)
        for each in ((model, optimizer), resumed[:2]):
            train(*each, range(4, 8))
        assert_close(resumed[0], model, atol=0)


def test_a_link_knows_the_node_of_a_rank():
    link = pc.Link("1Gbit", "1ms")
    assert [link.node(rank) for rank in range(7)] == [0] * 7
    assert [pc.two_level(link, link, 3).node(rank) for rank in range(7)] == [0, 0, 0, 1, 1, 1, 2]


@pytest.mark.parametrize("pipeline", [RING, pc.chain(pc.diloco(3), RING)], ids=repr)
def test_a_plan_says_whether_it_simulated_every_rank(pipeline):
    for world, asked, expected in ((4, None, True), (4, True, True), (4, False, False), (1024, None, False)):
        plan = pc.plan(pipeline, {"w": (2048,)}, world=world, link=pc.Link("1Gbit", "1ms"), every_rank=asked)
        assert plan.every_rank is expected
        assert plan.bytes == [2 * (world - 1) * 2048 * 4 // world] * world
