"""Tests that ``shard()`` gathers packets within a node, and that this changes no bit of a result or a residual.

The oracle is the same pipeline, made to gather decoded values. test_shard_nodes.py compares it with a mesh.
"""

import math
from unittest import mock

import pytest
import torch

import ptcollect as pc
from ptcollect.stages.comm import chunk as pieces
from tests.support.codec_table import CODECS, same_data

NODE_SIZE = 2
REDUCERS = (pc.all_to_all_avg, pc.ring_reduce, pc.average)
every_backend = pytest.mark.parametrize("backend", ["gloo", "nccl"])


def draw(n, dtype=torch.float32, shapes=((96, 128), (37,), ())):
    generator = torch.Generator().manual_seed(n)
    return [[torch.randn(shape, generator=generator).to(dtype) for shape in shapes] for _ in range(n)]


def compare(trees, codec, reducer, *, before=(), backend="gloo", **options):
    """Check two steps against the oracle, and return the bytes that a rank sends over those of the oracle."""
    pipeline = pc.chain(*before, pc.bucketize(), pc.shard(), pc.compress(codec), reducer())
    options |= {"nodes": NODE_SIZE, "backend": backend}
    states = expected_states = None
    for _ in range(2 if pipeline.stateful else 1):
        found = pc.simulate(pipeline, trees, states, **options)
        with mock.patch("ptcollect.transforms.shard.offer_packets", return_value=None):
            expected = pc.simulate(pipeline, trees, expected_states, **options)
        states, expected_states = found.states, expected.states
        assert same_data([found.trees, states], [expected.trees, expected_states]), (codec, reducer)
    return found.bytes[0] / expected.bytes[0]


@every_backend
@pytest.mark.parametrize("codec", CODECS, ids=repr)
def test_results_and_residuals_are_those_of_decoded_values(backend, codec):
    turn = CODECS.index(codec)
    for index, (dtype, before) in enumerate([(torch.float32, [pc.error_feedback()]), (torch.bfloat16, [])]):
        reducer, nodes = REDUCERS[(turn + index) % 3], 2 + (turn // 3 + index) % 2
        assert compare(draw(NODE_SIZE * nodes, dtype), codec, reducer, before=before, backend=backend) <= 1


@every_backend
@pytest.mark.parametrize("reducer", REDUCERS, ids=lambda each: each.__name__)
@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("codec", ["sqrt8", "sqrt5", "sqrt4", "bf16"])
def test_the_gather_sends_packets(backend, reducer, nodes, codec):
    numel = NODE_SIZE * nodes * 4096
    trees, codec = draw(NODE_SIZE * nodes, shapes=[(numel,)]), pc.compress(codec).codec
    between = 2 * (nodes - 1) * codec.wire_bytes(4096)
    scattered = 4 * numel // NODE_SIZE
    ratio = (scattered + between + nodes * codec.wire_bytes(4096)) / (scattered + between + scattered)
    assert compare(trees, codec, reducer, backend=backend) == pytest.approx(ratio, rel=1e-9)


@pytest.mark.parametrize(
    ("dtype", "before", "numel"),
    [
        (torch.bfloat16, [pc.error_feedback()], 4096),
        (torch.float16, [], 4096),
        (torch.float32, [pc.compress("bf16")], 4096),
        (torch.float32, [], 4097),
        (torch.float32, [], 6),
    ],
    ids=["rounding enters the residual", "float16", "a codec within the node", "unequal shards", "tiny"],
)
def test_values_are_sent_decoded_where_packets_would_change_bits_or_be_larger(dtype, before, numel):
    assert compare(draw(4, dtype, [(numel,)]), "sqrt8", pc.all_to_all_avg, before=before) == 1


def test_a_gpu_does_not_decode_many_packets_one_by_one():
    trees = draw(18, shapes=[(18 * 1000,)])  # a packet ends within a block, so no kernel decodes several
    assert compare(trees, "sqrt8", pc.ring_reduce, backend="nccl") == 1
    assert compare(trees, "sqrt8", pc.ring_reduce, backend="gloo") < 0.8


@pytest.mark.parametrize("reducer", REDUCERS, ids=lambda each: each.__name__)
def test_pieces_of_unequal_chunks_are_gathered_in_order(reducer):
    with mock.patch.object(pieces, "PIECE", 1024):
        assert compare(draw(4, shapes=[(2 * 9001,)]), "bf16", reducer) < 0.9


@pytest.mark.parametrize("codec", ["sqrt8", "topk"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.complex64], ids=str)
def test_large_leaves_keep_their_values_in_channels_last(codec, dtype):
    trees = draw(4, dtype, [(64, 64, 8, 8), (32, 32, 3, 3)])
    trees = [[leaf.contiguous(memory_format=torch.channels_last) for leaf in tree] for tree in trees]
    assert compare(trees, codec, pc.all_to_all_avg) < 0.9


@pytest.mark.parametrize("codec", ["sqrt8", "fp16"])
def test_a_loss_scale_and_the_largest_values_give_the_same_bits(codec):
    scaled = [[1024 * leaf for leaf in tree] for tree in draw(4)]
    assert compare(scaled, codec, pc.ring_reduce, before=[pc.error_feedback()], loss_scale=1024.0) < 1
    compare([[torch.full((4096,), torch.finfo(torch.bfloat16).max).bfloat16()]] * 4, codec, pc.ring_reduce)


@every_backend
@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_value_that_is_not_finite_skips_the_step_on_all_ranks(backend, bad):
    pipeline = pc.chain(pc.error_feedback(), pc.bucketize(), pc.shard(), pc.compress("sqrt8"), pc.all_to_all_avg())
    trees = draw(4)
    before = pc.simulate(pipeline, trees, nodes=NODE_SIZE, backend=backend).states
    trees[3][0][0, 0] = bad
    run = pc.simulate(pipeline, trees, before, nodes=NODE_SIZE, backend=backend)
    assert all(leaf.isnan().all() for tree in run.trees for leaf in tree)
    assert same_data([state["error_feedback"] for state in run.states], [state["error_feedback"] for state in before])


@every_backend
@pytest.mark.parametrize("reducer", REDUCERS, ids=lambda each: each.__name__)
@pytest.mark.parametrize("codec", ["sqrt8", "sqrt5", "sqrt4", "topk"])
def test_plan_counts_the_gathered_packets(backend, reducer, codec):
    pipeline, x = pc.chain(pc.shard(), pc.compress(codec), reducer()), torch.ones(6 * 1280)
    options = {"link": pc.two_level(pc.Link("100gbit"), pc.Link("10mbit"), NODE_SIZE), "backend": backend}
    planned, simulated = pc.plan(pipeline, x, world=6, **options), pc.simulate(pipeline, [x] * 6, **options)
    assert (planned.bytes, planned.messages, planned.rounds) == (simulated.bytes, simulated.messages, simulated.rounds)
