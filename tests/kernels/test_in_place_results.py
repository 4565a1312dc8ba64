"""Test that kernels write reduction results directly into the destination tensors.

The tests cover channels_last and bfloat16 tensors, and writes to gradients that are deferred until the reduction ends.
"""

import contextlib
import copy
import gc
import weakref
from dataclasses import dataclass

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

import ptcollect as pc
from ptcollect.codecs import Hop, Row
from ptcollect.kernels.dispatch import try_hop
from ptcollect.stages.comm import bucket_io
from tests.support import oracle
from tests.support.combinations import by_pairs
from tests.support.hops import KEY, Case, assert_matches_eager, assert_same_bits, draw_values, kernels_off, seeded
from tests.support.ranks import in_turn, on_ranks

SHAPES = st.lists(st.sampled_from([1, 2, 3, 17]), min_size=4, max_size=5) | st.just([5, 40, 3, 3]) | st.just([301])
REDUCERS = (pc.ring_reduce(), pc.all_to_all_avg(), pc.all_gather_avg())


def to_channels_last(x):
    return x.movedim(1, -1).contiguous().movedim(-1, 1) if x.ndim > 3 else x


def draw_tensors(shapes, seed, dtype=torch.float32, kind="normal"):
    sizes = map(torch.Size, shapes)
    return [draw_values(kind, size.numel(), seed + i).to(dtype).view(size) for i, size in enumerate(sizes)]


@seeded(100)
@given(st.lists(SHAPES, min_size=1, max_size=3), st.sampled_from([torch.float32, torch.bfloat16]), st.data())
def test_codec_result_in_channels_last_equals_row_major_result(shapes, dtype, data):
    plain = draw_tensors(shapes, 0, dtype)
    start = data.draw(st.integers(0, sum(map(torch.numel, plain)) - 1))
    codec, outcomes = data.draw(st.sampled_from([pc.codecs.int8(), pc.codecs.int4(1000), pc.codecs.fp16()])), []
    for convert, fused in ((torch.clone, False), (to_channels_last, True), (to_channels_last, False)):
        tensors = [convert(x.clone()) for x in plain]
        row = Row.over(*tensors)[start:]
        with contextlib.nullcontext() if fused else kernels_off():
            hop = Hop(row, divisor=0.75, out=row)
            outcomes.append([try_hop(codec, hop) if fused else codec.hop(hop, KEY), *(x.flatten() for x in tensors)])
    assert_same_bits(outcomes[1], outcomes[0])
    assert_same_bits(outcomes[2], outcomes[0])


@pytest.mark.parametrize("place", ["new", "over x"])
def test_large_encode_with_cache_bypassing_stores_matches_eager_bitwise(place):
    case = Case(pc.codecs.int8(), (1 << 19) + 77, cuts=(1001, 300_002), offset=3, residual=place, out=place)
    assert_matches_eager(case, try_hop)


@by_pairs(reducer=REDUCERS, codec=[None, "int8", "topk"], dtype=[torch.float32, torch.bfloat16])
def test_channels_last_inputs_give_identical_results_and_keep_their_strides(reducer, codec, dtype):
    pipeline = pc.chain(pc.bucketize(), *([pc.error_feedback(), pc.compress(codec)] if codec else []), reducer)
    plain = [draw_tensors([(200, 150, 3, 3), (7,), (4, 5, 2, 2, 3)], 10 * rank, dtype) for rank in range(3)]
    strided = [list(map(to_channels_last, tree)) for tree in plain]
    with kernels_off():
        expected = pc.simulate(pipeline, plain)
    got = pc.simulate(pipeline, strided)
    torch.testing.assert_close([got.trees, got.states], [expected.trees, expected.states], rtol=0, atol=0)
    assert [leaf.stride() for leaf in got.trees[0]] == [leaf.stride() for leaf in strided[0]]


def test_an_overflowing_bfloat16_result_is_clamped_and_the_excess_is_kept_in_the_residual():
    largest = torch.full((600,), torch.finfo(torch.bfloat16).max, dtype=torch.bfloat16)
    pipeline = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.ring_reduce())
    state = pipeline.init(largest)
    state["error_feedback"]["residual"]["<tensor>"] += 1e36
    run = pc.simulate(pipeline, [largest] * 2, [state, copy.deepcopy(state)])
    assert torch.equal(run.trees[0], largest)
    residuals = sum(each["error_feedback"]["residual"]["<tensor>"].double() for each in run.states)
    torch.testing.assert_close(residuals, torch.full((600,), 2e36, dtype=torch.float64), rtol=1e-3, atol=0)


def refuse_copy(*_):
    raise AssertionError("a bucket was copied")


def build_model(kind):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(130, 240, 3), nn.Conv2d(240, 2, 1))
    return model.bfloat16() if kind == "bfloat16" else model.to(memory_format=torch.channels_last)


@on_ranks(
    2, 3, entry=("attach", "unused", "sync_grads"), kind=in_turn(["channels_last", "bfloat16"]), name=("dense", "int8")
)
def test_results_are_written_into_the_gradients_without_a_bucket_copy(rank, n, entry, kind, name):
    pipeline, model, reference = pc.parse(name), build_model(kind), build_model(kind)
    wrapped = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True) if entry == "unused" else model
    handle = None if entry == "sync_grads" else pc.attach(pipeline, wrapped)
    state = states = None
    for step in range(3):
        batches, grads = draw_tensors([(1, 130, 3, 3)] * n, n * step, model[0].weight.dtype), []
        for batch in batches:
            reference.zero_grad()
            reference(batch).square().sum().backward()
            grads.append({path: param.grad for path, param in reference.named_parameters()})
        with kernels_off():
            run = pc.simulate(pipeline, grads, states)
        model.zero_grad()
        with pytest.MonkeyPatch.context() as patch:
            for owner, copier in (
                (bucket_io, "_allocate_results"),
                (bucket_io, "round_result"),
                (bucket_io.Bucket, "_flatten_leaves"),
            ):
                patch.setattr(owner, copier, refuse_copy)
            wrapped(batches[rank]).square().sum().backward()
            state = pc.sync_grads(pipeline, model, state) if handle is None else handle.state
        assert oracle.same_bits({path: param.grad for path, param in model.named_parameters()}, run.trees[rank])
        oracle.same_state(state, run.states[rank], "state")
        states = run.states


@on_ranks(2)
def test_nan_on_one_rank_leaves_all_gradients_nan_despite_deferred_writes(rank, n):
    params = {name: nn.Parameter(torch.zeros(600)) for name in "ab"}
    for name, param in params.items():
        param.grad = torch.full((600,), torch.nan if (name, rank) == ("a", 1) else 1.0)
    pipeline = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.ring_reduce())
    pc.sync_grads(pipeline, params, None)
    assert all(param.grad.isnan().all() for param in params.values())


@on_ranks(2)
def test_gradients_are_correct_when_the_used_parameters_change_between_steps(rank, n):
    model = nn.ParameterDict({name: torch.zeros(600) for name in "abc"})
    pc.attach(pc.chain(pc.compress("bf16"), pc.ring_reduce()), model)
    for used in ("abc", "ab", "abc"):  # each step starts with the leaves of the step before
        model.zero_grad()
        sum((2 * rank + 1) * model[name].sum() for name in used).backward()
        got = {name: param.grad.unique().tolist() for name, param in model.items() if param.grad is not None}
        assert got == {name: [2.0] for name in used}


@on_ranks(2, name=("dense", "int8"))
def test_out_of_place_results_are_pooled_and_not_reused_while_alive(rank, n, name):
    pipeline, x = pc.parse(name), torch.full((9_000_000,), float(rank))  # beyond what malloc would reuse
    state = pipeline.init(x)
    first, _ = pipeline.update(x, state)
    second, _ = pipeline.update(x + 2, state)
    torch.testing.assert_close([first[::999], second[::999]], [torch.full((9010,), 0.5), torch.full((9010,), 2.5)])
    assert not first.untyped_storage().resizable()  # it lies in the pool


@pytest.mark.parametrize("name", ["diloco", "streaming_diloco", "noloco", "sparse_loco", "choco", "demo"])
def test_recipes_match_eager_bitwise_in_channels_last(name):
    pipeline, outcomes = (
        getattr(pc.recipes, name)(*{"choco": (), "demo": (), "streaming_diloco": (6,)}.get(name, (1,))),
        [],
    )
    for mode in (contextlib.nullcontext, kernels_off):
        trees, states = [[to_channels_last(x) for x in draw_tensors([(64, 32, 3, 3)], 0)]] * 2, None
        with mode():
            for step in range(18):
                run = pc.simulate(pipeline, trees, states)
                trees, states = (
                    [[x * (1 + (step + rank) / 64) for x in run.trees[rank]] for rank in range(2)],
                    run.states,
                )
        outcomes.append(trees)
    assert oracle.same_bits(*outcomes)


@dataclass(frozen=True, repr=False)
class Viewing(pc.Codec):
    def wire_bytes(self, numel):
        return 4 * numel

    def encode(self, x, key):
        return x.view(torch.uint8)

    def decode(self, packet, numel, dtype):
        return packet.view(dtype)


@pytest.mark.parametrize("reducer", REDUCERS, ids=repr)
def test_custom_codec_may_return_a_view_of_its_input(reducer):
    run = pc.simulate(pc.chain(pc.compress(Viewing()), reducer), [torch.full((6,), value) for value in (1.0, 2.0, 6.0)])
    assert [tree.tolist() for tree in run.trees] == [[3.0] * 6] * 3


@pytest.mark.parametrize("op", ["mean", "sum"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_shard_with_inter_node_compression_matches_eager_bitwise(dtype, op):
    stages = (
        pc.error_feedback(),
        pc.bucketize(),
        pc.shard("local"),
        pc.compress("int8"),
        pc.ring_reduce(op, axis="node"),
    )
    pipeline, axes, outcomes = pc.chain(*stages), {"node": 2, "local": 2}, []
    trees = [[*map(to_channels_last, draw_tensors([(200, 150, 3, 3), (7,)], rank, dtype))] for rank in range(4)]
    for mode in (contextlib.nullcontext, kernels_off):
        with mode():
            run = pc.simulate(pipeline, trees, pc.simulate(pipeline, trees, axes=axes).states, axes=axes)
        outcomes.append([run.trees, [state["error_feedback"] for state in run.states]])
    assert oracle.same_bits(*outcomes)


def test_a_comm_that_outlives_its_bucket_neither_holds_nor_changes_the_residual():
    comms = []

    @pc.reducer
    async def gathered_avg(x, comm):
        comms.append(comm)
        data = await comm.all_gather(comm.encode(x).data)
        return sum(comm.decode(pc.Packet(part, len(x))) for part in data.chunk(comm.size)) / comm.size

    pipeline = pc.chain(pc.error_feedback(), pc.compress("int8"), gathered_avg())
    run = pc.simulate(pipeline, [{"w": torch.linspace(rank, 7, 100)} for rank in range(2)])
    states = copy.deepcopy(run.states)
    for comm in comms:
        comm.encode(torch.linspace(0, 1000, 100))
    oracle.same_state(run.states[0], states[0], "state")

    residual = weakref.ref(run.states[0]["error_feedback"]["residual"]["w"])
    del run
    gc.collect()
    assert residual() is None


@pytest.mark.parametrize("reducer", [pc.all_gather_avg(), pc.all_to_all_avg(), pc.ring_reduce()], ids=repr)
def test_error_feedback_conserves_a_bfloat16_leaf_with_fewer_elements_than_ranks(reducer):
    grads = [torch.tensor([1.0 + rank / 3, -0.1 * rank], dtype=torch.bfloat16) for rank in range(3)]
    run = pc.simulate(pc.chain(pc.error_feedback(), pc.compress("sqrt8"), reducer), [{"w": grad} for grad in grads])
    residuals = torch.stack([state["error_feedback"]["residual"]["w"].double() for state in run.states])
    expected = torch.stack(grads).double().mean(0)
    torch.testing.assert_close(run.trees[0]["w"].double() + residuals.mean(0), expected, rtol=0, atol=1e-6)
