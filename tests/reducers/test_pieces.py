"""Test that splitting a large leaf into several messages changes neither results, residuals nor total bytes."""

from unittest import mock

import pytest
import torch

import ptcollect as pc
from ptcollect.stages.comm import chunk as pieces
from tests.support import oracle
from tests.support.hops import draw_values
from tests.support.ranks import on_ranks

SHORT = 1 << 19  # the group of the default block codecs
NUMEL = 3 * 2 * SHORT + 40_001  # more pieces than run at a time; a third of it has two
WITH_FEEDBACK = [pc.ring_reduce(), pc.all_to_all_avg(), pc.all_gather_avg(), pc.auto_reduce(0, direct=0)]
OTHERS = [pc.gossip_avg("ring"), pc.broadcast(1), pc.gather_avg(), pc.median_avg(), pc.senders_avg()]


@pytest.fixture(scope="module")
def trees():
    return [draw_values("normal", NUMEL, rank) for rank in range(3)]


def build_pipeline(reducer, codec):
    feedback = [pc.error_feedback()] if reducer in (*WITH_FEEDBACK, OTHERS[0]) else []
    return reducer if codec is None else pc.chain(*feedback, pc.compress(codec), reducer)


def simulate_twice(pipeline, trees, piece):
    with mock.patch.object(pieces, "PIECE", piece):
        return pc.simulate(pipeline, trees, pc.simulate(pipeline, trees).states)


def assert_same_state(got, expected):
    assert oracle.same_bits(*([x for x in oracle.leaves(each) if torch.is_tensor(x)] for each in (got, expected)))


@pytest.mark.parametrize(
    ("reducer", "codec"),
    [(reducer, "int8") for reducer in WITH_FEEDBACK + OTHERS]
    + [(pc.ring_reduce(), None), (pc.gossip_avg("ring"), None)]
    + [(pc.all_gather_avg(), codec) for codec in ("fp8", "bf16", pc.codecs.int4(100))],
    ids=str,
)
def test_splitting_a_large_leaf_changes_only_the_number_of_messages(reducer, codec, trees):
    pipeline = build_pipeline(reducer, codec)
    cut, whole = (simulate_twice(pipeline, trees, piece) for piece in (SHORT, NUMEL))
    assert oracle.same_bits(cut.trees, whole.trees)
    assert_same_state(cut.states, whole.states)
    assert cut.bytes == whole.bytes
    assert sum(cut.messages) >= 2 * sum(whole.messages)


@pytest.mark.parametrize("codec", ["topk", pc.codecs.int8(stochastic=True)], ids=str)
def test_leaf_is_not_split_for_a_codec_that_needs_the_whole_tensor(codec):
    pipeline, trees = build_pipeline(pc.all_gather_avg(), codec), [draw_values("normal", NUMEL, r) for r in range(2)]
    assert simulate_twice(pipeline, trees, SHORT).messages == [1, 1]


@pytest.mark.usefixtures("_both_transports")
@on_ranks(3)
def test_split_leaves_are_reduced_correctly_if_backward_order_differs_by_rank(rank, n):
    model = torch.nn.ParameterDict({name: torch.zeros(NUMEL) for name in "abc"})
    values = draw_values("normal", NUMEL + 3 * n, 0)
    inputs = [{name: values[3 * each + i :][:NUMEL] for i, name in enumerate("abc")} for each in range(n)]
    pipeline = pc.chain(pc.compress("int8"), pc.ring_reduce())
    with mock.patch.object(pieces, "PIECE", SHORT):
        pc.attach(pipeline, model)
        sum(model[name] @ inputs[rank][name] for name in ("abc", "cab", "bca")[rank]).backward()
    assert oracle.same_bits({name: param.grad for name, param in model.items()}, pc.simulate(pipeline, inputs).trees[0])


@pytest.mark.parametrize("reducer", [pc.ring_reduce(), pc.all_gather_avg(), pc.gossip_avg("ring")], ids=repr)
def test_plan_counts_the_same_split_messages_whether_it_simulates_one_rank_or_all(reducer):
    pipeline, numel = pc.chain(pc.compress("int8"), reducer), 4 * 3 * pieces.PIECE
    short = pc.plan(pipeline, {"w": (1024,)}, world=4, link=pc.Link(1e8, latency=0.01))
    every, one = (
        pc.plan(pipeline, {"w": (numel,)}, world=4, link=pc.Link(1e8, latency=0.01), every_rank=each)
        for each in (True, False)
    )
    count = 3 if reducer == pc.ring_reduce() else 12
    assert every.messages == one.messages == [count * each for each in short.messages]
    assert one.seconds == pytest.approx(every.seconds, rel=0.02)


@on_ranks(2)
def test_backward_sends_pieces_of_half_the_size_with_the_same_result(rank, n):
    layer = torch.nn.Linear(256, 256, bias=False)
    gradient = torch.randn(256, 256, generator=torch.Generator().manual_seed(rank))
    second = torch.nn.Parameter(torch.zeros(1, dtype=torch.float64))  # a single bucket would start after backward
    model, pipeline = torch.nn.ParameterList([layer.weight, second]), pc.chain(pc.compress("bf16"), pc.ring_reduce())
    with mock.patch.object(pieces, "PIECE", 4096):
        with pc.traffic() as direct:
            expected = pipeline([gradient, torch.ones_like(second)])
        handle = pc.attach(pipeline, model, replicas="trust")
        with pc.traffic() as during_backward:
            ((layer.weight * gradient).sum() + second.sum()).backward()
    handle.remove()
    assert (direct.messages, during_backward.messages) == (2 * (4 + 1), 2 * (8 + 1))
    assert torch.equal(layer.weight.grad, expected[0])


@pc.reducer(pointwise=True)
async def count_elements(x, comm):
    return torch.full_like(x, len(x))


def test_a_reducer_that_divides_each_piece_itself_gets_no_double_pieces():
    trees, hierarchical = [torch.ones(8 * 4096)] * 4, pc.chain(pc.compress("bf16"), pc.average())
    with mock.patch.object(pieces, "PIECE", 4096):
        assert pc.simulate(count_elements(), trees).trees[0].unique().tolist() == [4096]
        assert pc.simulate(hierarchical, trees, nodes=2).rounds[0] == 8 * 4
