"""Tests that under `pc.vmap`, lossy pipelines run batched over all virtual ranks and match `simulate`."""

import itertools
from dataclasses import dataclass
from unittest import mock

import optree
import pytest
import torch

import ptcollect as pc
from ptcollect.engine.simulation import simulate as simulation
from ptcollect.foundation.state.formats import reset_owner
from ptcollect.stages.comm import chunk as pieces

C, R = pc.codecs, pc.recipes
EF, INT8, BUCKETS, RING = pc.error_feedback(), pc.compress("int8"), pc.bucketize("2KiB"), pc.ring_reduce()
GATHER, GOSSIP = pc.all_gather_avg(), pc.gossip_avg("ring")
SHAPES = {"w": (23, 29), "conv": (6, 3, 5), "b": (3,), "ties": (300,), "scalar": (), "empty": (0, 2)}


@dataclass(frozen=True, repr=False)
class keyed(pc.Codec):
    """A test codec whose noise depends on every field of the random key and on the whole input tensor."""

    draws = True

    def wire_bytes(self, numel):
        return 4 * numel

    def encode(self, x, key):
        noise = torch.rand(len(x), generator=key.generator(x.device))
        return (x + noise * x.abs().sum() / 1000).float().view(torch.uint8)

    def decode(self, packet, numel, dtype):
        return packet.view(torch.float32).to(dtype)


@dataclass(frozen=True, repr=False)
class normalized(type(C.int8())):
    """A subclass of a built-in codec whose blocks are not independent."""

    def encode(self, x, key):
        return super().encode(x - x.mean(), key)


@dataclass(frozen=True, repr=False)
class ef21(pc.Transform):
    stateful = True

    def init(self, inner, params):
        return {"known": {path: torch.zeros_like(x) for path, x in params.items()}, "inner": inner.begin(params)}

    async def update(self, inner, tree, state, comm):
        changes = {path: x - state["known"][path] for path, x in tree.items()}
        result, sent, rest = await pc.deliver(inner, changes, state["inner"], comm)
        return result, {"known": {path: state["known"][path] + x for path, x in sent.items()}, "inner": rest}


@dataclass(frozen=True, repr=False)
class first_pair(pc.topologies.Topology):
    def neighbours(self, n, step, rank):
        return pc.topologies.both_ways(rank, {1 - rank: 0.5} if rank < 2 else {})


@pc.reducer
async def custom_mean(x, comm):
    return await pc.ring_reduce.function(x, comm)


def stack(trees):
    def join(*values):
        return torch.stack(values) if torch.is_tensor(values[0]) else values[0]

    return optree.tree_map(join, *map(reset_owner, trees))


def compare(sync, ranks, *, batched=True, dtype=torch.float32, shapes=SHAPES, weights=None, axes=None, **options):
    """Check that `pc.vmap` matches `simulate` for three steps of `sync`.

    Each step starts from the simulator's state. The inputs of the last step contain NaN and infinity.
    """
    generator, states = torch.Generator().manual_seed(ranks), None
    # An uncompressed mean has other last bits, and a 16-bit result may then be rounded the other way.
    is_loose = dtype.itemsize == 2 and not any(stage.name == "compress" for stage in sync.all_stages())
    tolerance = 4 * torch.finfo(dtype).eps if is_loose else 1e-5
    for poison in (0.0, 0.0, torch.inf):
        tree = {path: torch.randn(ranks, *shape, generator=generator) for path, shape in shapes.items()}
        tree["ties"].round_()
        tree["w"][-1, 2, 3], tree["ties"][0, 9] = poison, poison * 0
        tree = {path: x.to(dtype) for path, x in tree.items()}
        if weights is None:
            tree["count"] = torch.randint(99, (ranks, 2), generator=generator)
        trees = [{path: x[rank].clone() for path, x in tree.items()} for rank in range(ranks)]
        states = states or [sync.init(each) for each in trees]
        run = pc.simulate(sync, trees, states, axes=axes, check="off", weights=weights, **options)

        def step(tree, state, weight):
            return sync.update(tree, state, weight=weight if weights else None, **options)

        state = stack(states)
        with mock.patch.object(simulation, "simulate", wraps=pc.simulate) as simulator:
            got = pc.vmap(step, axes=axes)(tree, state, torch.tensor(weights or [1.0] * ranks))
        assert simulator.called != batched
        assert_same((tree, state), (stack(trees), stack(states)), 0)
        assert_same(got, (stack(run.trees), stack(run.states)), tolerance * options.get("loss_scale", 1))
        states = run.states


def assert_same(got, expected, tolerance):
    assert optree.tree_structure(got) == optree.tree_structure(expected)
    for path, one, other in zip(*optree.tree_flatten_with_path(got)[:2], optree.tree_leaves(expected), strict=True):
        if torch.is_tensor(other):
            rtol = torch.finfo(other.dtype).eps if other.itemsize == 2 else 1e-5
            torch.testing.assert_close(one, other, rtol=rtol, atol=tolerance, equal_nan=True, msg=f"{path} {{}}".format)
        else:
            assert one == other


CODECS = [
    *C.Codec.known.keys() - {"rotated"},
    *(C.int8(7), C.int4(stochastic=True), C.fp4("e3m0"), C.ternary(50), C.rotated("int4"), keyed(), normalized()),
    *(C.topk(0.3, values=values) for values in ("int4", "bf16", C.int8(stochastic=True))),
    C.topk(0.1, chunk=32, values="sign"),
]
REDUCERS = [RING, pc.all_to_all_avg(), GATHER, GOSSIP, pc.ring_reduce("sum")]
FRONTS = [pc.chain(), pc.chain(EF, BUCKETS), EF]
TABLE = [
    pytest.param(pc.chain(FRONTS[i % 3], pc.compress(codec), last), (2, 5, 4, 3)[i % 4], id=f"{codec}-{last}")
    for i, (codec, last) in enumerate(zip(sorted(CODECS, key=str), itertools.cycle(REDUCERS)))
]


@pytest.mark.parametrize(("sync", "ranks"), TABLE)
def test_batched_codecs_and_reducers_match_simulate(sync, ranks):
    compare(sync, ranks)


PIPELINES = [
    *(R.power_sgd(2), R.dion(2), R.choco(), R.demo(), R.loco()),
    pc.chain(pc.low_rank(3), GATHER),
    pc.chain(EF, pc.low_rank(2), BUCKETS, pc.compress(keyed()), pc.all_to_all_avg()),
    pc.chain(EF, INT8, pc.low_rank(2), RING),
    pc.chain(pc.error_feedback(0.9, mix=0.5, keep=0.2), BUCKETS, INT8, RING),
    pc.chain(EF, pc.bucketize(chunk=32), pc.compress(C.topk(0.1, chunk=32)), GATHER),
    pc.chain(EF, pc.compress(keyed()), pc.auto_reduce(direct="1KiB")),
    pc.chain(pc.compress(keyed()), GATHER, pc.compress(keyed()), RING),
    pc.chain(pc.compress("fp16"), pc.all_to_all_avg()),
    pc.chain(INT8, pc.median_avg()),
    pc.chain(INT8, pc.trimmed_mean(1)),
    pc.chain(pc.compress(C.topk(0.3)), pc.senders_avg()),
    pc.chain(INT8, pc.push_sum({0: [1, 2], 1: [2], 2: [0]})),
    pc.chain(INT8, pc.gossip_avg("random_matching", step_size=0.5)),
    pc.chain(pc.skip_nonfinite(zeros=True), EF, INT8, RING),
    pc.chain(ef21(), BUCKETS, pc.compress(C.topk(0.2)), GATHER),
    pc.chain(ef21(), INT8, GOSSIP),
    pc.chain(ef21(), pc.low_rank(2), RING),
]


OTHER_DTYPES = itertools.cycle([torch.bfloat16, torch.float64, torch.float16])


@pytest.mark.parametrize(("sync", "dtype"), list(zip(PIPELINES, OTHER_DTYPES, strict=False)), ids=str)
def test_batched_pipelines_match_simulate_in_several_dtypes(sync, dtype):
    compare(sync, 3)
    compare(sync, 3, dtype=dtype)


@pytest.mark.parametrize("front", [pc.chain(), EF, ef21()], ids=repr)
def test_compressed_gossip_with_an_isolated_rank_matches_simulate(front):
    compare(pc.chain(front, INT8, pc.gossip_avg(first_pair())), 3)


@pytest.mark.parametrize(("store", "last"), [("int8", RING), ("bf16", RING), ("int8", custom_mean())], ids=str)
def test_compressed_residual_storage_under_vmap_matches_simulate(store, last):
    """Check that `pc.vmap` matches `simulate` when error feedback stores its residuals in compressed form.

    Only residuals above a size threshold are compressed, and the threshold must apply per rank. The tensor "middle"
    tests this: it exceeds the threshold only when stacked over the ranks.
    """
    sync = pc.chain(pc.error_feedback(0.9, mix=0.5, store=store), BUCKETS, pc.compress("int4"), last)
    compare(sync, 2, batched=last is RING, shapes=SHAPES | {"w": (65, 65), "middle": (3000,)})


@pytest.mark.parametrize("sync", [R.power_sgd(2), R.dion(2)], ids=repr)
def test_batched_low_rank_on_stacked_matrices_matches_simulate(sync):
    compare(sync, 2, shapes=SHAPES | {"experts": (2, 64, 65)})


@pytest.mark.parametrize(
    "options",
    [{"weights": [1.0, 3.0, 0.0, 4.0]}, {"loss_scale": 1024.0}, {"loss_scale": 1024.0, "dtype": torch.float16}],
    ids=str,
)
@pytest.mark.parametrize("sync", [pc.chain(EF, BUCKETS, pc.compress("fp16"), RING), R.power_sgd(2)], ids=repr)
def test_batched_calls_with_rank_weights_or_a_loss_scale_match_simulate(sync, options):
    compare(sync, 4, **options)


@pytest.mark.parametrize("last", [RING, GOSSIP], ids=repr)
def test_batched_calls_match_simulate_for_tensors_split_into_several_messages(last, monkeypatch):
    monkeypatch.setattr(pieces, "PIECE", 64)
    compare(pc.chain(EF, pc.compress("bf16"), last), 3)


@pytest.mark.parametrize(
    ("sync", "options"),
    [
        (pc.chain(EF, INT8, custom_mean()), {}),
        (pc.chain(EF, pc.compress("bf16"), pc.auto_reduce()), {}),
        (pc.chain(EF, pc.partition({"w": pc.chain(INT8, GATHER), "*": RING})), {}),
        (pc.chain(EF, INT8, pc.ring_reduce("sum")), {"dtype": torch.bfloat16}),
        (pc.chain(EF, INT8, RING), {"dtype": torch.complex64}),
        (pc.chain(INT8, pc.all_gather_avg(axis="a")), {"axes": {"a": 2, "b": 2}}),
        (pc.chain(EF, INT8, RING), {"ranks": 1}),
        (R.power_sgd(2), {"ranks": 1}),
    ],
    ids=str,
)
def test_pipelines_that_cannot_be_batched_fall_back_to_simulate(sync, options):
    compare(sync, **{"ranks": 4} | options, batched=False)


def test_a_wrong_payload_size_bool_dtype_or_too_few_ranks_raise_under_vmap():
    class short(keyed):
        def wire_bytes(self, numel):
            return 1

    with pytest.raises(pc.PipelineError, match=r"its wire_bytes\(\) declares 1"):
        pc.vmap(pc.chain(pc.compress(short()), GATHER).update, (0, None))(torch.ones(2, 3), {"step": 0})
    with pytest.raises(pc.PipelineError, match="cannot hold a sum or a mean"):
        pc.vmap(pc.chain(INT8, RING))(torch.ones(2, 3, dtype=torch.bool))
    with pytest.raises(ValueError, match="needs more than 2 ranks"):
        pc.vmap(pc.chain(INT8, pc.trimmed_mean(1)))(torch.ones(2, 3))


def test_a_compressed_mean_at_the_float16_limit_stays_finite():
    sync = pc.chain(pc.compress("bf16"), GATHER)  # bfloat16 rounds 65504 up to 65536
    rows = torch.full((2, 3), 65504.0, dtype=torch.float16)
    with mock.patch.object(simulation, "simulate", wraps=pc.simulate) as simulator:
        assert torch.equal(pc.vmap(sync)(rows), rows)
    assert not simulator.called
