"""What custom codecs and reducers get for their declarations, and how `check_pipeline` tests these."""

import warnings
from dataclasses import dataclass, field, replace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from ptcollect.stages.comm import chunk as pieces
from ptcollect.testing import check_pipeline
from tests.laws.test_separate_scales import Net, assert_independent, draw, train_sharded
from tests.support.combinations import by_pairs
from tests.support.copied_stages import declared_e5m2, direct_avg, e5m2, leaf_scale, my_int8, one_scale, plan_on_nccl
from tests.support.platforms import needs_torch
from tests.support.ranks import on_ranks

C = pc.codecs
codec_class = dataclass(frozen=True, repr=False)


@codec_class
class fixed(C.BlockCodec):
    """4 bits in blocks of exactly 32 elements, as in MXFP4."""

    bits, levels, block, scale_shared_by = 4, 7, 32, "block"

    def quantised(self, rows):
        assert self.block == 32
        scale = self.rounded(rows.abs().amax(1) / 7)
        return scale, (rows / scale.clamp(min=1e-37).unsqueeze(1)).round().clamp(-7, 7)


@codec_class
class refuses_other_blocks(fixed):
    block: int = 32

    def __post_init__(self):
        if self.block % 32:
            raise ValueError("block: expected a multiple of 32")


@codec_class
class reversed_packet(my_int8):
    def encode(self, x, key):
        return super().encode(x, key).flip(0)

    def accumulate(self, packet, into, keep, alpha):
        super().accumulate(packet.flip(0), into, keep, alpha)

    def add_residual(self, packet, x, into, keep, alpha):
        super().add_residual(packet.flip(0), x, into, keep, alpha)


@codec_class
class stochastic(my_int8):
    draws = True

    def drawn(self, rows, generator):
        scale = rows.abs().amax(1) / 126
        noise = torch.rand(rows.shape, generator=generator, dtype=rows.dtype)
        return scale, (rows / scale.clamp(min=1e-37).unsqueeze(1) + noise).floor()


@codec_class
class uncompared(my_int8):
    gain: float = field(default=1.0, compare=False)

    def quantised(self, rows):
        scale, codes = super().quantised(rows)
        return scale * self.gain, codes


@codec_class
class unhashable(my_int8):
    gains: list = field(default_factory=lambda: [1.0])

    def quantised(self, rows):
        scale, codes = super().quantised(rows)
        return scale * self.gains[0], codes


class no_dataclass(my_int8):
    def __init__(self, gain=1.0, block=64):
        super().__init__(block)
        self.gain = gain

    def quantised(self, rows):
        scale, codes = super().quantised(rows)
        return scale * self.gain, codes


@codec_class
class plain_blocks(pc.Codec):
    """Blocks that each begin with their scale."""

    scale_shared_by = "block"
    block: int = 128

    def wire_bytes(self, numel):
        return numel + 4 * -(-numel // self.block)

    def encode(self, x, key):
        return torch.cat([one_scale().encode(part, key) for part in x.split(self.block)])

    def decode(self, packet, numel, dtype):
        return torch.cat([one_scale().decode(part, len(part) - 4, dtype) for part in packet.split(self.block + 4)])


CODECS = (
    *(my_int8(), fixed(), refuses_other_blocks(), reversed_packet(), stochastic(), uncompared(), unhashable()),
    *(no_dataclass(), plain_blocks(), leaf_scale(), C.rotated(fixed()), C.rotated(unhashable())),
    C.rotated(leaf_scale()),
)
SETTINGS = {
    "rows": ((pc.error_feedback(), pc.bucketize()), pc.average(), 3, {"backend": "nccl"}),
    "shard": ((pc.bucketize(), pc.shard()), pc.ring_reduce(), 4, {"nodes": 2}),
    "custom reducer": ((pc.bucketize(),), direct_avg(), 2, {}),
}


def reduce_leaves(codec, setting, factor):
    front, reducer, size, options = SETTINGS[setting]
    trees = [draw(rank, 0, factor) for rank in range(size)]
    return pc.simulate(pc.chain(*front, pc.compress(codec), reducer), trees, **options).trees[0]


def assert_near_mean(result, size, factor, gain=1.0):
    for name, leaf in result.items():
        rows = gain * torch.stack([draw(rank, 0, factor)[name] for rank in range(size)])
        assert (leaf - rows.mean(0)).norm() < 0.2 * rows.abs().amax(0).norm(), name


@by_pairs(codec=CODECS, setting=SETTINGS)
def test_leaves_share_no_scale_of_a_declared_codec(codec, setting):
    assert_independent(lambda factor: reduce_leaves(codec, setting, factor))
    assert_near_mean(reduce_leaves(codec, setting, 1024.0), SETTINGS[setting][2], 1024.0)


@by_pairs(
    codec=(C.topk(0.5, values=leaf_scale()), *(C.topk(0.5, chunk=64, values=x) for x in (leaf_scale(), my_int8()))),
    setting=("rows", "shard"),
)
def test_leaves_share_no_scale_of_the_values_of_topk(codec, setting):
    assert_independent(lambda factor: reduce_leaves(codec, setting, factor))


@pytest.mark.parametrize("codec", CODECS, ids=repr)
def test_check_pipeline_accepts_a_declared_codec(codec):
    check_pipeline(pc.chain(pc.bucketize(), pc.compress(codec), pc.average()), steps=1)


@by_pairs(
    make=(lambda gain: uncompared(gain=gain), lambda gain: unhashable(gains=[gain]), no_dataclass),
    wrap=(lambda codec: codec, C.rotated),
)
def test_no_cache_swaps_codecs_whose_options_are_not_compared(make, wrap):
    for gain in (1.0, 2.0):  # `average` encodes twice
        assert_near_mean(reduce_leaves(wrap(make(gain)), "rows", 1.0), 3, 1.0, gain**2)


@pytest.mark.parametrize(("codec", "size"), [(my_int8(), 16 + 4), (plain_blocks(), 16 + 4), (fixed(), 16 + 2)])
def test_small_leaves_get_shorter_blocks_or_whole_fixed_ones(codec, size):
    trees = [{f"w{index}": torch.ones(16) for index in range(10)}] * 2
    assert pc.simulate(pc.chain(pc.bucketize(), pc.compress(codec), pc.all_gather_avg()), trees).bytes[0] == 10 * size


def test_a_huge_fixed_block_cannot_be_shared_by_leaves():
    class huge(C.BlockCodec):
        bits, block, quantised, scale_shared_by = 8, 1 << 30, my_int8.quantised, "block"

    trees = [{"a": torch.ones(30), "b": torch.ones(30)}] * 3
    with pytest.raises(pc.PipelineError, match="too long to pad to"):
        pc.simulate(pc.chain(pc.bucketize(), pc.compress(huge()), pc.average()), trees)


@pytest.mark.parametrize(
    ("codec", "method"), [(my_int8(), "quantised"), (fixed(), "quantised"), (declared_e5m2(), "encode")]
)
def test_one_call_encodes_for_all_peers(codec, method):
    pipeline, size = pc.chain(pc.compress(codec), pc.average()), 8
    pc.simulate(pipeline, [torch.ones(1000)] * size, backend="nccl")  # the first call also tries shorter blocks
    with mock.patch.object(type(codec), method, autospec=True, side_effect=getattr(type(codec), method)) as spy:
        pc.simulate(pipeline, [torch.ones(1000)] * size, backend="nccl")
    assert spy.call_count == 2 * size  # on each rank, its input and its part of the mean


@pytest.mark.parametrize(("codec", "count"), [(declared_e5m2(), 4), (plain_blocks(), 4), (e5m2(), 1)])
def test_a_long_leaf_is_sent_in_pieces_if_the_declaration_allows_it(codec, count):
    pipeline, trees = pc.chain(pc.compress(codec), pc.all_gather_avg()), [torch.linspace(0, 1, 1024)] * 2
    whole = pc.simulate(pipeline, trees)
    with mock.patch.object(pieces, "PIECE", 256):
        run = pc.simulate(pipeline, trees)
    assert run.messages[0] == count
    assert torch.equal(run.trees[0], whole.trees[0])


class view_of_input(pc.Codec):
    scale_shared_by = "none"

    def wire_bytes(self, numel):
        return 4 * numel

    def encode(self, x, key):
        return x.float().view(torch.uint8)

    def decode(self, packet, numel, dtype):
        return packet.view(torch.float32).to(dtype)


@by_pairs(reducer=(pc.average(), pc.all_to_all_avg(), pc.ring_reduce()), backend=("gloo", "nccl"), nodes=(None, 2))
def test_a_packet_for_all_peers_may_be_a_view_of_the_input(reducer, backend, nodes):
    pipeline = pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress(view_of_input()), reducer)
    trees = [draw(rank, 0, 1.0) for rank in range(4)]
    mean = {name: sum(tree[name] for tree in trees) / 4 for name in trees[0]}
    torch.testing.assert_close(pc.simulate(pipeline, trees, backend=backend, nodes=nodes).trees[0], mean)


@pytest.mark.parametrize("codec", [view_of_input(), declared_e5m2(), my_int8(), fixed(), leaf_scale()], ids=repr)
def test_vmap_rounds_a_declared_codec_as_real_ranks_do(codec):
    pipeline = pc.chain(pc.bucketize(), pc.compress(codec), pc.average())
    trees = [draw(rank, 0, 1.0) for rank in range(3)]
    result = pc.vmap(pipeline)({name: torch.stack([tree[name] for tree in trees]) for name in trees[0]})
    torch.testing.assert_close({name: rows[0] for name, rows in result.items()}, pc.simulate(pipeline, trees).trees[0])


def test_an_undeclared_codec_gets_a_whole_bucket():
    trees = [{"a": torch.ones(30), "b": torch.ones(5)}] * 2
    assert pc.simulate(pc.chain(pc.bucketize(), pc.compress(one_scale()), direct_avg()), trees).bytes[0] == 4 + 35


@pytest.mark.parametrize("declarations", [{"transpose": "self"}, {"averages": False, "pointwise": True}], ids=str)
def test_a_reducer_that_reads_the_length_can_cut_its_bucket_into_equal_parts(declarations):
    @pc.reducer(**declarations)
    async def by_parts(x, comm):
        assert len(x) % comm.size == 0
        return torch.cat([await direct_avg.function(part, comm) for part in x.chunk(comm.size)])

    pipeline = pc.chain(pc.bucketize(), pc.compress("int8"), by_parts())
    assert_independent(lambda factor: pc.simulate(pipeline, [draw(rank, 0, factor) for rank in range(5)]).trees[0])


@pytest.mark.parametrize("leafwise", [True, False])
def test_a_leafwise_transform_keeps_large_buckets(leafwise):
    @pc.transform(consensus=True, leafwise=leafwise)
    async def same(tree, reduce):
        return await reduce(tree)

    plain, custom = (plan_on_nccl(pc.chain(pc.bucketize(), *stages, pc.average())) for stages in ([], [same()]))
    assert (custom.messages == plain.messages) == leafwise


@needs_torch("2.9", "pipelines between FSDP2's shards")
@on_ranks(2, 3, codec=(leaf_scale(), fixed(), reversed_packet()))
def test_parameters_share_no_scale_between_shards(rank, n, codec):
    for front in ([], [pc.error_feedback()]):

        def run(factor, front=front):
            pipeline = pc.chain(*front, pc.compress(codec), pc.average())
            model = train_sharded(pipeline, dist.group.WORLD, factor, weights=codec)
            return {name: torch.stack([x.grad.full_tensor(), model.seen[name]]) for name, x in model.named_parameters()}

        assert_independent(run)
        grads = sum(draw(each, step, 1.0)["a"] for each in range(n) for step in range(2)) / n
        torch.testing.assert_close(run(1.0)["a"], torch.stack([grads, draw(0, 9, 1.0)["a"]]), rtol=0, atol=0.6)


@on_ranks(2)
def test_parameters_share_no_scale_in_a_hook_without_the_model(rank, n):
    unpadded = pc.reducer(averages="unweighted")(direct_avg.function)
    for codec, reducer in [(leaf_scale(), pc.average()), (one_scale(), pc.average()), ("int8", unpadded())]:

        def run(factor, pipeline=pc.chain(pc.compress(codec), reducer)):  # noqa: B008
            model = nn.parallel.DistributedDataParallel(Net(draw(0, 9, 1.0)))
            model.register_comm_hook(None, pc.as_ddp_hook(pipeline))
            model(draw(rank, 0, factor)).backward()
            return {name: param.grad for name, param in model.module.named_parameters()}

        assert_independent(run)


def declare(base, sharing, **members):
    return type(base.__name__, (base,), {"scale_shared_by": sharing, **members})()


def test_an_unknown_declaration_is_refused():
    with pytest.raises(ValueError, match='scale_shared_by=\'tensor\'; expected "block", "leaf" or "none"'):
        pc.compress(declare(one_scale, "tensor"))
    with pytest.raises(ValueError, match="needs an attribute `block`"):
        reduce_leaves(declare(one_scale, "block"), "rows", 1.0)


class planar(pc.Codec):
    """bfloat16, with all low bytes before all high ones."""

    scale_shared_by = "none"

    def wire_bytes(self, numel):
        return 2 * numel

    def encode(self, x, key):
        return x.bfloat16().view(torch.uint8).view(-1, 2).T.flatten()

    def decode(self, packet, numel, dtype):
        return packet.view(2, -1).T.flatten().view(torch.bfloat16).to(dtype)


@codec_class
class ignores_block(pc.Codec):
    scale_shared_by = "block"
    block: int = 128

    def wire_bytes(self, numel):
        return plain_blocks().wire_bytes(numel)

    def encode(self, x, key):
        return plain_blocks().encode(x, key)

    def decode(self, packet, numel, dtype):
        return plain_blocks().decode(packet, numel, dtype)


class noisy(e5m2):
    def encode(self, x, key):
        return super().encode(x + torch.rand(x.shape, generator=key.generator(x.device)), key)


@pytest.mark.parametrize(
    ("codec", "fix"),
    [
        (declare(one_scale, "none"), 'changes the value of another; declare "block" or "leaf"'),
        (C.rotated(declare(one_scale, "block", block=16)), 'correct `block`, or declare "leaf"'),
        (ignores_block(), "make `block` a class constant"),
        (planar(), "store the bytes element by element"),
        (noisy(), "declare draws = True"),
    ],
    ids=repr,
)
def test_check_pipeline_finds_a_wrong_declaration_of_a_codec(codec, fix):
    with pytest.raises(AssertionError, match=fix):
        check_pipeline(pc.chain(pc.compress(codec), pc.all_gather_avg()), steps=1)


def test_check_pipeline_warns_of_a_shared_scale_only_for_a_dense_codec_in_buckets():
    with pytest.warns(RuntimeWarning, match='share a scale of one_scale.*declare scale_shared_by = "leaf"'):
        check_pipeline(pc.chain(pc.bucketize(), pc.compress(one_scale()), pc.average()), steps=1)
    check_pipeline(pc.chain(pc.compress(one_scale()), pc.average()), steps=1)
    check_pipeline(pc.chain(pc.bucketize(), pc.compress(declare(one_scale, None)), pc.average()), steps=1)
    sparse = type("sparse", (one_scale,), {"max_encodings": 2})()
    check_pipeline(pc.chain(pc.bucketize(), pc.compress(sparse), pc.average()), steps=1)


@pc.reducer
async def signs_avg(x, comm):
    return await direct_avg.function(x.sign() * x.abs().mean(), comm)


@by_pairs(codec=("int8", "sqrt4", my_int8(), fixed()), backend=("gloo", "nccl"))
def test_a_reducer_that_declares_nothing_gets_no_padding(codec, backend):
    trees = [{"a": torch.full((3,), 8.0 * size), "b": torch.full((18,), -1.0 * size)} for size in (1, 3)]
    pipeline = pc.chain(pc.bucketize(), pc.compress(codec), signs_avg())
    magnitude = 2 * (3 * 8 + 18) / 21
    expected = {"a": torch.full((3,), magnitude), "b": torch.full((18,), -magnitude)}
    tolerance = 2 / 42 if codec == "sqrt4" else 0.01  # two encodings of one magnitude; see `sqrt4`
    torch.testing.assert_close(pc.simulate(pipeline, trees, backend=backend).trees[0], expected, rtol=tolerance, atol=0)


@pytest.mark.parametrize("transpose", [None, "self"])
def test_a_native_reducer_gets_large_buckets_only_if_they_cannot_change_its_result(transpose):
    @pc.reducer(native=True, transpose=transpose)
    async def native_avg(x, comm):
        return await comm.all_reduce(x) / comm.size

    plain, small = (plan_on_nccl(pc.chain(stage, native_avg())) for stage in (pc.bucketize(), pc.bucketize(8 << 20)))
    assert (plain.messages == small.messages) == (transpose is None)


def test_check_pipeline_suggests_pointwise_only_where_padding_would_help():
    async def plain_avg(x, comm):
        return await direct_avg.function(x, comm)

    undeclared, declared = pc.reducer(plain_avg), pc.reducer(pointwise=True)(plain_avg)
    with pytest.warns(RuntimeWarning, match=r"plain_avg\(\) gets no padding.*declare pointwise=True"):
        check_pipeline(pc.chain(pc.bucketize(), pc.compress("int8"), undeclared()), steps=1)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        check_pipeline(pc.chain(pc.bucketize(), pc.compress("int8"), declared()), steps=1)
        check_pipeline(pc.chain(pc.bucketize(), pc.compress("int8"), signs_avg()), steps=1)
        check_pipeline(pc.chain(pc.bucketize(), pc.compress("bf16"), undeclared()), steps=1)
        check_pipeline(pc.chain(pc.compress("int8"), undeclared()), steps=1)


def test_check_pipeline_finds_a_reducer_that_is_not_pointwise():
    check_pipeline(replace(direct_avg, pointwise=True)(), steps=1)
    with pytest.raises(AssertionError, match="remove `pointwise`"):
        check_pipeline(replace(signs_avg, pointwise=True)(), steps=1)


# Block codecs whose blocks cannot be shortened, or are not independent.


@dataclass(frozen=True, repr=False)
class with_percent(my_int8):
    percent: float = 100.0

    def __post_init__(self):
        object.__setattr__(self, "percent", self.percent / 100)

    def quantised(self, rows):
        scale, codes = super().quantised(rows)
        return scale * self.percent, codes


@dataclass(frozen=True, repr=False)
class with_outliers(my_int8):
    def quantised(self, rows):
        return super().quantised(rows + 0 * rows.topk(16).values[:, :1])


@pytest.mark.parametrize("codec", [with_percent(), with_outliers()], ids=lambda codec: codec.name)
def test_a_codec_that_a_shorter_block_would_change_keeps_its_blocks(codec):
    leaves = {"a": torch.linspace(1, 2, 8), "b": torch.linspace(1e-3, 2e-3, 24)}
    result = pc.simulate(pc.chain(pc.bucketize(), pc.compress(codec), pc.all_gather_avg()), [leaves] * 2).trees[0]
    torch.testing.assert_close(result, leaves, rtol=0.01, atol=0)


def test_check_pipeline_finds_blocks_that_share_a_scale():
    @dataclass(frozen=True, repr=False)
    class two_levels(my_int8):
        def quantised(self, rows):
            scale = torch.maximum(rows.abs().amax(1), rows.abs().amax() / 4) / 127
            return scale, (rows / scale.clamp(min=1e-37).unsqueeze(1)).round()

    with pytest.raises(AssertionError, match="one block of 256 elements changes the values of another"):
        pc.testing.check_pipeline(pc.chain(pc.bucketize(), pc.compress(two_levels()), pc.average()), steps=1)


@pytest.mark.skipif(not hasattr(torch, "float8_e8m0fnu"), reason="this torch has no dtype for powers of two")
def test_scales_that_are_powers_of_two_survive_the_guard_against_overflow():
    @dataclass(frozen=True, repr=False)
    class power_of_two(pc.codecs.BlockCodec):
        bits, levels, scale_dtype = 8, 127, torch.float8_e8m0fnu
        block = 4

        def quantised(self, rows):
            scale = self.rounded((rows.abs().amax(1) / 127).log2().ceil().exp2())
            return scale, (rows / scale.unsqueeze(1)).round()

    codec, x = power_of_two(), torch.tensor([1.0, -2.0, 0.5, 3.0, torch.inf, 0.0, 0.0, 0.0])  # Inf runs the guard
    decoded = codec.decode(codec.encode(x, pc.codecs.Key(0, "w", 0, 0)), 8, torch.float32)
    assert torch.equal(decoded[:4], x[:4])
    assert not decoded[4].isfinite()
