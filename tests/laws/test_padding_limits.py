"""Padding must not harm a custom stage that is correct without it."""

import sys
import warnings
from dataclasses import dataclass

import pytest
import torch

import ptcollect as pc
from ptcollect.testing import check_pipeline
from tests.laws.test_scale_declarations import SETTINGS, assert_near_mean, reduce_leaves, signs_avg
from tests.laws.test_separate_scales import assert_independent
from tests.support.combinations import by_pairs
from tests.support.copied_stages import direct_avg, my_int8
from tests.support.unusual_codecs import derive

ODD_BLOCKS = (my_int8(1000), my_int8(10**6), my_int8(sys.maxsize // 16), pc.codecs.int8(block=10**6))


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_shard_does_not_pad_for_a_custom_codec_around_an_undeclared_reducer(backend):
    trees = [{"w": torch.full((1000,), rank + 1.0), "b": torch.full((30,), -rank - 1.0)} for rank in range(4)]
    pipeline = pc.chain(pc.bucketize(), pc.shard(), pc.compress(my_int8()), signs_avg())
    result = pc.simulate(pipeline, trees, nodes=2, backend=backend).trees[0]
    torch.testing.assert_close(result, {"w": torch.full((1000,), 2.5), "b": torch.full((30,), -2.5)}, rtol=0.01, atol=0)


@by_pairs(codec=ODD_BLOCKS, setting=SETTINGS)
def test_a_long_block_of_any_size_separates_leaves_with_little_padding(codec, setting):
    front, reducer, size, options = SETTINGS[setting]
    trees = [{f"w{index}": torch.ones(300 + index) for index in range(10)}] * size
    pipelines = [pc.chain(*front, pc.compress(each), reducer) for each in (codec, "int8")]
    sent, usual = (pc.simulate(pipeline, trees, **options).bytes[0] for pipeline in pipelines)
    assert sent <= 1.1 * usual
    assert_independent(lambda factor: reduce_leaves(codec, setting, factor))
    assert_near_mean(reduce_leaves(codec, setting, 1024.0), size, 1024.0)


def replace_zeros(scale, fallback):
    return torch.where(scale == 0, fallback, scale)


SPREADS = {
    "deviation": lambda rows: rows.std(1, correction=0) * 8 / 127 + 1e-12,
    "deviation with a floor": lambda rows: (rows.std(1, correction=0) * 8 / 127).clamp(min=1e-4),
    "deviation or one": lambda rows: replace_zeros(rows.std(1, correction=0) * 8 / 127, 1.0),
    "deviation or magnitude": lambda rows: replace_zeros(rows.std(1, correction=0) * 8, rows.abs().amax(1)) / 127,
    "range or one": lambda rows: replace_zeros((rows.amax(1) - rows.amin(1)) / 127, 1.0),
}


@dataclass(frozen=True, repr=False)
class by_spread(pc.codecs.BlockCodec):
    """It loses a block of similar values, such as a tiny leaf that is padded with copies of itself."""

    bits, levels, scale_shared_by = 8, 127, None
    spread: str
    block: int = 100

    def quantised(self, rows):
        scale = self.rounded(SPREADS[self.spread](rows))
        return scale, (rows / scale.clamp(min=1e-37).unsqueeze(1)).round().clamp(-127, 127)


@by_pairs(spread=SPREADS, setting=SETTINGS, bias=([0.1], [0.1, 0.104]))
def test_a_scale_from_the_spread_keeps_a_tiny_leaf(spread, setting, bias):
    codec = by_spread(spread)
    front, reducer, size, options = SETTINGS[setting]
    leaves = {"weight": 0.1 * torch.arange(512.0).sin(), "bias": torch.tensor(bias)}
    trees = [{name: (rank + 1) * leaf for name, leaf in leaves.items()} for rank in range(size)]
    result = pc.simulate(pc.chain(*front, pc.compress(codec), reducer), trees, **options).trees[0]
    torch.testing.assert_close(result["bias"], (size + 1) / 2 * leaves["bias"], rtol=0.1, atol=0)


def test_a_scale_from_the_spread_cannot_declare_blocks_if_it_rounds_with_torchs_generator():
    def quantised(self, rows):
        scale = self.rounded(SPREADS[self.spread](rows))
        return scale, (rows / scale.unsqueeze(1) + torch.rand_like(rows)).floor().clamp(-127, 127)

    codec = derive(by_spread, scale_shared_by="block", quantised=quantised)("deviation")
    with pytest.raises(ValueError, match="loses a block of similar values"):
        pc.compress(codec)


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_a_scale_from_the_spread_sees_no_padding_at_the_end_of_a_peers_part(backend):
    def round_parts(x):
        return torch.cat([codec.decode(codec.encode(part, key), 110, x.dtype) for part in x.split(110)])

    codec, key = by_spread("deviation"), pc.codecs.Key(0, "w", 0, 0)
    leaves = [torch.arange(330.0).add(rank).sin() for rank in range(3)]
    run = pc.simulate(pc.chain(pc.compress(codec), pc.average()), leaves, backend=backend)
    torch.testing.assert_close(run.trees[0], round_parts(sum(map(round_parts, leaves)) / 3))
    assert run.bytes[0] == 4 * codec.wire_bytes(110)


@pytest.mark.parametrize("spread", SPREADS)
def test_a_scale_from_the_spread_cannot_declare_blocks(spread):
    codec = derive(by_spread, scale_shared_by="block")(spread)
    for use in (pc.compress, pc.codecs.rotated, lambda values: pc.codecs.topk(chunk=64, values=values)):
        with pytest.raises(ValueError, match=r'by_spread declares.*loses a block of similar values.*declare "leaf"'):
            use(codec)


def test_a_scale_from_the_spread_that_declares_leaves_keeps_a_small_leaf_beside_a_large_one():
    tree = {"a": torch.arange(40.0).sin(), "b": 1e-4 * torch.arange(24.0).cos()}
    codec = derive(by_spread, scale_shared_by="leaf")("deviation")
    trees = [tree, {path: 3 * leaf for path, leaf in tree.items()}]
    mean = pc.simulate(pc.chain(pc.bucketize(), pc.compress(codec), pc.all_gather_avg()), trees).trees[0]
    torch.testing.assert_close(mean["b"], 2 * tree["b"], rtol=0, atol=1e-5)


@pc.reducer
async def clipped_avg(x, comm):
    return await direct_avg.function(x * (1000 / x.norm()).clamp(max=1), comm)


@pc.reducer
async def plain_avg(x, comm):
    return await direct_avg.function(x, comm)


@pytest.mark.parametrize(("front", "reducer"), [([], clipped_avg()), ([pc.shard()], plain_avg())], ids=repr)
def test_check_pipeline_does_not_suggest_pointwise_for_a_clip_or_a_padded_shard(front, reducer):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        check_pipeline(pc.chain(pc.bucketize(), *front, pc.compress("int8"), reducer), steps=1, nodes=[0, 0, 1, 1])
    assert not caught
