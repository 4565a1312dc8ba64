"""Under error feedback with a quantizer, a gradient that is exactly zero stays zero, and its residual waits."""

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from ptcollect.kernels.row import Row
from ptcollect.reducers.by_collectives import _take_own_residual
from tests.codecs.test_sqrt8 import either_way
from tests.support.codec_table import Books, feedback, residuals, run
from tests.support.hops import draw_values
from tests.support.ranks import on_ranks

INT8 = pc.compress("int8")
SETUPS = {
    "gloo": (pc.parse("int8"), {}),
    "nccl": (pc.parse("int8"), {"backend": "nccl"}),
    "nodes": (pc.parse("int8"), {"nodes": 2}),
    "nccl-nodes": (pc.parse("int8"), {"nodes": 2, "backend": "nccl"}),
    "ring": (feedback(pc.bucketize(), pc.compress("sqrt4"), pc.ring_reduce()), {}),
    "int8-auto": (feedback(pc.bucketize(), INT8, pc.auto_reduce()), {}),
    "int8-ring": (feedback(pc.bucketize(), INT8, pc.ring_reduce()), {}),
    "all-gather": (feedback(pc.compress("int4"), pc.all_gather_avg()), {}),
    "auto": (feedback(pc.bucketize(), pc.compress("sqrt8"), pc.auto_reduce()), {}),
    "shard": (feedback(pc.bucketize(), pc.shard(), INT8, pc.all_to_all_avg()), {"nodes": 2}),
    "fp8": (pc.parse("fp8"), {}),
    "fp8-nodes": (pc.parse("fp8"), {"nodes": 2, "backend": "nccl"}),
    "fp4": (pc.parse("fp4"), {}),
    "ternary": (pc.parse("ternary"), {}),
}
PRUNING_STEP = 2


def draw_pruned(rank, step):
    tree = {"weight": draw_values("normal", 1500, 10 * step + rank), "bias": draw_values("normal", 30, step - rank)}
    if step >= PRUNING_STEP:
        tree["weight"][::2] = 0
    return tree


def sum_residuals(states):
    return sum(dict(residuals(state))["weight"].double() for state in states)


@either_way
@pytest.mark.parametrize("setup", SETUPS)
def test_pruned_gradients_stay_zero_and_the_sum_is_conserved(mode, setup):
    pipeline, options = SETUPS[setup]
    with mode():
        states, books = run(pipeline, 4, PRUNING_STEP, Books(4), make=draw_pruned, **options)
        before, arrived = sum_residuals(states), books.arrived["weight"]
        states, books = run(pipeline, 4, 2, books, states, first=PRUNING_STEP, make=draw_pruned, **options)
    assert before[::2].count_nonzero() > 700
    assert torch.equal(books.arrived["weight"][::2], arrived[::2])
    assert torch.equal(sum_residuals(states)[::2], before[::2])
    books.check(states, draw_pruned(0, 0))


@either_way
@pytest.mark.parametrize("layouts", [("aaaabbbb", "aabbccdd"), ("aabbccdd", "aaabbbbb"), ("abcdefgh", "aaaabbbb")])
def test_the_sum_is_conserved_if_a_rank_encodes_another_part_than_before(mode, layouts):
    states, books = None, Books(8)
    with mode():
        for index, nodes in enumerate(layouts):
            options = {"first": 2 * index, "make": draw_pruned, "nodes": list(nodes), "backend": "nccl"}
            states, books = run(pc.parse("int8"), 8, 2, books, states, **options)
    books.check(states, draw_pruned(0, 0))


@pytest.mark.parametrize("own", [range(0), range(2), range(3, 5), range(1, 9), range(4, 14), range(14)])
def test_stored_spans_with_gaps_are_split_at_the_part_that_a_rank_encodes(own):
    dense = torch.tensor([0.0, 0, 1, 2, 3, 4, 0, 0, 5, 6, 7, 0, 0, 0])
    carried, others = _take_own_residual([(2, Row.over(dense[2:3], dense[3:6])), (8, Row.over(dense[8:11]))], own)
    total = torch.zeros(14)
    for position, row in others:
        total[position : position + row.numel] += row.read()
    assert not total[own.start : own.stop].any()
    if carried is not None:
        total[own.start : own.stop] = carried.read()
    assert torch.equal(total, dense)


def draw_for_one_rank(rank, step):
    """Return a tree whose small elements only rank 0 has, beside large ones that make the codec round them."""
    weight = 1 + 0.1 * draw_values("normal", 1500, 10 * step + rank)
    weight *= rank == 0
    weight[::8] = 1000
    return {"weight": weight}


@either_way
@pytest.mark.parametrize("setup", ["gloo", "nccl", "nodes", "nccl-nodes", "shard", "int8-auto", "int8-ring"])
def test_the_error_of_a_sum_does_not_wait_for_the_gradient_of_the_rank_that_encoded_it(mode, setup):
    pipeline, options = SETUPS[setup]
    with mode():
        states, books = run(pipeline, 4, 60, Books(4), make=draw_for_one_rank, **options)
    level = 1000 / 127  # each of up to four encodings errs by half of it, in a mean of four ranks
    assert sum_residuals(states).abs().max() < 4 * level
    books.check(states, draw_for_one_rank(0, 0))


@pytest.mark.parametrize("reducer", [pc.all_to_all_avg(), pc.ring_reduce(), pc.average()], ids=repr)
def test_vmap_releases_waiting_residuals_as_the_simulator_does(reducer):
    pipeline, states = feedback(pc.bucketize(), INT8, reducer), None
    stacked = pc.vmap(pipeline.init)(stack_ranks(0, draw_for_one_rank))
    for step in range(20):
        expected = pc.simulate(pipeline, [draw_for_one_rank(rank, step) for rank in range(4)], states)
        results, stacked = pc.vmap(pipeline.update)(stack_ranks(step, draw_for_one_rank), stacked)
        states = expected.states
        assert torch.equal(results["weight"][0], expected.trees[0]["weight"])


@pytest.mark.parametrize("name", ["topk", "sign", "int2", "rotated"])
def test_sparsifiers_and_codecs_that_change_zeros_still_send_their_residuals(name):
    first = pc.simulate(name, [draw_pruned(rank, 0) for rank in range(2)])
    zeros = {path: torch.zeros_like(leaf) for path, leaf in first.trees[0].items()}
    assert pc.simulate(name, [zeros, zeros], first.states).trees[0]["weight"].any()


@on_ranks(2)
def test_weights_that_a_tensor_hook_prunes_stay_zero(rank, n):
    torch.manual_seed(0)
    model, mask = torch.nn.Linear(32, 32, bias=False), torch.ones(32, 32)
    model.weight.register_hook(lambda grad: grad * mask)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    pc.attach("int8", model, optimizer)
    torch.manual_seed(1 + rank)
    for step in range(6):
        if step == 3:
            mask[:, ::2] = 0
            model.weight.data.mul_(mask)
            optimizer.state[model.weight]["exp_avg"].mul_(mask)
        optimizer.zero_grad()
        (model(torch.randn(8, 32)) - torch.randn(8, 32)).square().mean().backward()
        optimizer.step()
    assert not model.weight[:, ::2].any()


@pytest.mark.parametrize("reducer", [pc.all_to_all_avg(), pc.ring_reduce()], ids=repr)
def test_residuals_wait_under_vmap(reducer):
    pipeline = feedback(pc.bucketize(), INT8, reducer)
    states = pc.vmap(pipeline.init)(stack_ranks(0))
    for step in range(PRUNING_STEP + 1):
        before = dict(residuals(states))["weight"]
        results, states = pc.vmap(pipeline.update)(stack_ranks(step), states)
    assert before[:, ::2].any()
    assert not results["weight"][:, ::2].any()
    assert torch.equal(dict(residuals(states))["weight"][:, ::2], before[:, ::2])


def stack_ranks(step, draw=draw_pruned):
    trees = [draw(rank, step) for rank in range(4)]
    return {path: torch.stack([tree[path] for tree in trees]) for path in trees[0]}


@on_ranks(2, 3)
def test_residuals_wait_between_fsdp_shards(rank, n):
    model = fully_shard(torch.nn.Linear(32, 30), mesh=init_device_mesh("cpu", (n,)))
    pc.attach("int8", model)
    torch.manual_seed(rank)
    for step in range(3):
        x = torch.randn(8, 32)
        x[:, ::2] *= step < 2
        model.zero_grad()
        model(x).square().mean().backward()
    grad = model.weight.grad.to_local()
    assert grad[:, 1::2].any()
    assert not grad[:, ::2].any()
