"""Test that no two leaves share a quantization scale: enlarging some leaves must not change the other results."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from tests.support.codec_table import CODECS
from tests.support.nodes import connect_nodes
from tests.support.ranks import in_turn, on_ranks

SHAPES = {"a": (64, 129), "b": (128,), "c": (128,), "d": (3,), "e": (40, 50), "f": (1,), "g": (32, 256)}
QUIET = ("b", "d", "f")
QUANTIZERS = (*dict.fromkeys(codec.name for codec in CODECS if isinstance(codec, pc.codecs.BlockCodec)), "rotated")
ON_GRADIENTS = (*QUANTIZERS, "recipes.loco()", "recipes.one_bit_adam(1)", "recipes.demo()")
ON_WEIGHTS = ("recipes.diloco(1)", "recipes.muloco(1)", "recipes.sparse_loco(1)")
CLUSTERS = {
    "two": (2, {}),
    "three": (3, {}),
    "nccl": (5, {"backend": "nccl"}),
    "two levels": (4, {"nodes": 2}),
    "unequal nodes": (5, {"nodes": [0, 0, 0, 1, 1], "backend": "nccl"}),
}


def draw(rank, step, factor, dtype=torch.float32):
    generator = torch.Generator().manual_seed(100 * step + rank)
    leaves = {name: torch.randn(shape, generator=generator, dtype=dtype) for name, shape in SHAPES.items()}
    return {name: leaf if name in QUIET else leaf * factor for name, leaf in leaves.items()}


def simulate_steps(pipeline, size, factor, dtype=torch.float32, **options):
    pipeline = pc.parse(pipeline)
    states = [pipeline.init(draw(0, 0, factor, dtype))] * size
    for step in range(max(3, pipeline.period)):
        run = pc.simulate(pipeline, [draw(rank, step, factor, dtype) for rank in range(size)], states, **options)
        states = run.states
    return run.trees[0]


def assert_independent(run):
    plain, loud = run(1.0), run(1024.0)
    for name in QUIET:
        assert torch.equal(plain[name], loud[name]), name


@pytest.mark.parametrize("cluster", CLUSTERS)
@pytest.mark.parametrize("pipeline", [*ON_GRADIENTS, *ON_WEIGHTS])
def test_presets_and_recipes_quantize_leaves_independently(pipeline, cluster):
    size, options = CLUSTERS[cluster]
    assert_independent(lambda factor: simulate_steps(pipeline, size, factor, **options))


@pytest.mark.parametrize(
    "pipeline",
    [
        "recipes.qgz()",
        "recipes.sdp4bit()",
        'chain(error_feedback(), bucketize(), shard("local"), compress("sign"), average(axis="node"))',
        'chain(bucketize(), compress(int8(24)), shard("local"), compress("rotated"), average(axis="node"))',
    ],
)
def test_hierarchical_pipelines_quantize_leaves_independently(pipeline):
    assert_independent(lambda factor: simulate_steps(pipeline, 6, factor, axes={"node": 3, "local": 2}))


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16, torch.complex64])
@pytest.mark.parametrize("reducer", ["ring_reduce", "all_gather_avg", "auto_reduce", "median_avg", "gossip_avg"])
def test_leaves_are_quantized_independently_across_reducers_and_dtypes(reducer, dtype):
    pipeline = f'chain(bucketize(), compress("int2"), {reducer}())'
    assert_independent(lambda factor: simulate_steps(pipeline, 3, factor, dtype))


@pytest.mark.parametrize("codec", ["sign", "ternary", "int2"])
def test_padding_does_not_shrink_a_scale_computed_from_the_mean_magnitude(codec):
    signs = {name: leaf.sign() for name, leaf in draw(0, 0, 1.0).items()}  # these codecs send equal magnitudes exactly
    run = pc.simulate(pc.chain(pc.bucketize(), pc.compress(codec), pc.average()), [signs] * 3)
    torch.testing.assert_close(run.trees[0], signs)


@pytest.mark.parametrize("codec", QUANTIZERS)
def test_tiny_leaves_are_not_padded_to_full_quantization_blocks(codec):
    trees = [{f"w{index}": torch.ones(16) for index in range(100)}] * 2
    assert pc.simulate(codec, trees).bytes[0] <= 100 * (16 + 4)


@pytest.mark.parametrize("reducer", ["average", "all_gather_avg"])
@pytest.mark.parametrize("values", ["int2", "sign", "int8"])
def test_topk_chunks_do_not_span_leaves_within_a_bucket(values, reducer):
    pipeline = f'chain(bucketize(), compress(topk(1/16, chunk=1024, values="{values}")), {reducer}())'
    assert_independent(lambda factor: simulate_steps(pipeline, 3, factor))
    assert pc.simulate(pipeline, [draw(0, 0, 1.0)] * 3).rounds[0] <= 2


@pytest.mark.parametrize("averages", [False, "unweighted"])
def test_a_custom_reducer_that_is_no_plain_mean_gets_an_unpadded_bucket(averages):
    @pc.reducer(averages=averages)
    async def count_elements(x, comm):
        return torch.full_like(x, x.numel())

    trees = [{"a": torch.ones(3), "b": torch.ones(4)}] * 2
    assert pc.simulate(pc.chain(pc.bucketize(), pc.compress("int8"), count_elements()), trees).trees[0]["a"][0] == 7


class Net(nn.Module):
    """A model whose parameter gradients equal its inputs, and which records the weights used in `forward`."""

    def __init__(self, weights):
        super().__init__()
        for name, weight in weights.items():
            self.register_parameter(name, nn.Parameter(weight))

    def forward(self, grads):
        self.seen = {name: param.detach().clone() for name, param in self.named_parameters()}
        return sum((self.get_parameter(name) * grad).sum() for name, grad in grads.items())


def train_sharded(pipeline, group, factor, **options):
    model = fully_shard(Net(draw(0, 9, factor)), mesh=DeviceMesh.from_group(group, "cpu"))
    handle = pc.sync_fsdp(pipeline, model, **options)
    for step in range(2):
        model(draw(dist.get_rank(), step, factor)).backward()
    handle.remove()
    return model


STATELESS = 'chain(compress("{}"), average())'.format
BETWEEN_SHARDS = (
    "int8",
    "sqrt8",
    "sign",
    "rotated",
    STATELESS("int4"),
    STATELESS("sign"),
    STATELESS("rotated"),
    "recipes.qgz()",
)


@on_ranks(2, 4, pipeline=BETWEEN_SHARDS, nodes=in_turn([(0, 0, 0, 0), (0, 0, 1, 1)]))
def test_fsdp_gradients_are_quantized_independently_per_parameter(rank, n, pipeline, nodes):
    group = connect_nodes(nodes)

    def run(factor):
        model = train_sharded(pipeline, group, factor)
        return {name: param.grad.full_tensor() for name, param in model.named_parameters()}

    assert_independent(run)
    exact = sum(draw(each, step, 1.0)["a"] for each in range(n) for step in range(2)) / n
    assert torch.cosine_similarity(run(1.0)["a"].flatten(), exact.flatten(), 0) > 0.7


@on_ranks(2, 3, codec=("int8", "rotated"))
def test_fsdp_all_gathered_weights_are_quantized_independently_per_parameter(rank, n, codec):
    def run(factor):
        return train_sharded("dense", dist.group.WORLD, factor, weights=codec).seen

    assert_independent(run)
    torch.testing.assert_close(run(1.0), draw(0, 9, 1.0), rtol=0, atol=0.6)


@on_ranks(4, pipeline=("recipes.diloco(1)", "recipes.muloco(1)"))
def test_diloco_between_nodes_with_ddp_quantizes_parameters_independently(rank, n, pipeline):
    def run(factor):
        model = nn.parallel.DistributedDataParallel(Net(draw(0, 9, factor)))
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        with mock.patch.dict(os.environ, GROUP_RANK=str(rank // 2)):
            pc.attach(pipeline, model, optimizer, group="nodes")
        for step in range(2):
            optimizer.zero_grad()
            model(draw(rank, step, factor)).backward()
            optimizer.step()
        return dict(model.module.named_parameters())

    assert_independent(run)
