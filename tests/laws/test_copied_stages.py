"""A custom stage gives the bits, bytes and rounds of the built-in stage that it copies."""

from dataclasses import replace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from ptcollect.codecs.cast import Cast
from tests.laws.test_separate_scales import Net, draw
from tests.support.combinations import by_pairs
from tests.support.copied_stages import (
    MEANS,
    QUANTIZERS,
    copy_stage,
    declared_e5m2,
    direct_avg,
    e5m2,
    get_original,
    my_int8,
    plan_on_nccl,
)
from tests.support.platforms import needs_torch
from tests.support.ranks import in_turn, on_ranks

FACTOR = 1000.0  # between the magnitudes of adjacent leaves
GUIDE_CODECS = {
    "e5m2": (Cast(torch.float8_e5m2), e5m2()),
    "declared_e5m2": (Cast(torch.float8_e5m2), declared_e5m2()),
    "my_int8": (pc.codecs.int8(), my_int8()),
}
CODECS = (*QUANTIZERS, *GUIDE_CODECS)
STAGES = (*CODECS, *MEANS, "direct_avg")
CLUSTERS = {
    "gloo": (3, {}),
    "nccl": (4, {"backend": "nccl"}),
    "gloo on nodes": (4, {"nodes": 2}),
    "nccl on nodes": (4, {"nodes": 2, "backend": "nccl"}),
}


def build_twins(name, *front, mean=pc.average):
    """Return a pipeline with the built-in stage `name`, and the same with its custom twin."""
    if name in CODECS:
        codecs = GUIDE_CODECS.get(name) or (get_original(name)(), copy_stage(name)())
        return [pc.chain(*front, pc.compress(codec), mean()) for codec in codecs]
    if name == "direct_avg":  # no built-in reducer has the same declarations, so its twin is marked as built in
        reducers = replace(direct_avg), direct_avg
        reducers[0].is_custom = False
    else:
        reducers = get_original(name), copy_stage(name)
    return [pc.chain(*front, pc.compress("bf16" if name == "all_reduce" else "sqrt8"), each()) for each in reducers]


def assert_same(original, twin):
    torch.testing.assert_close(twin, original, rtol=0, atol=0)


def test_the_copies_are_custom_and_cover_all_quantizers():
    assert {"int8", "sqrt4", "sign", "rotated"} <= set(QUANTIZERS)
    for name in STAGES:
        assert [each._traits.has_custom_code for each in build_twins(name)] == [False, True], name


@by_pairs(name=STAGES, cluster=CLUSTERS, mean=in_turn([pc.average, pc.all_to_all_avg, pc.ring_reduce]))
def test_a_copy_equals_its_original_in_simulation(name, cluster, mean):
    size, options = CLUSTERS[cluster]
    if name == "e5m2" and cluster == "nccl on nodes":
        mean = pc.all_gather_avg  # GPUs pass on the packets of other means only with a declaration
    trees = [draw(rank, 0, FACTOR) for rank in range(size)]
    runs = [pc.simulate(each, trees, **options) for each in build_twins(name, pc.bucketize(), pc.shard(), mean=mean)]
    assert_same(*[(run.trees, run.bytes, run.rounds) for run in runs])


@pytest.mark.parametrize("name", ["sqrt8", "ring_reduce", "all_reduce"])
def test_a_copy_gets_large_buckets_on_nccl(name):
    original, twin = (plan_on_nccl(each) for each in build_twins(name, pc.bucketize()))
    assert (twin.bytes, twin.rounds) == (original.bytes, original.rounds)


@pytest.mark.parametrize("name", MEANS)
def test_a_copy_sends_python_numbers_in_one_bucket(name):
    trees = [{"loss": 1.0 + rank, "accuracy": 0.5} for rank in range(3)]
    original, twin = (pc.simulate(each(), trees) for each in (get_original(name), copy_stage(name)))
    assert (twin.trees, twin.messages) == (original.trees, original.messages)


def test_the_guides_reducer_is_as_accurate_as_all_gather_avg():
    trees = [draw(rank, 0, FACTOR) for rank in range(2)]
    pipelines = [pc.chain(pc.bucketize(), pc.compress("int8"), mean()) for mean in (pc.all_gather_avg, direct_avg)]
    assert_same(*[pc.simulate(each, trees).trees for each in pipelines])


def count_traffic(step):
    """Return the result of `step`, and the bytes and rounds that it took."""
    with pc.traffic() as traffic:
        result = step()
    return result, traffic.bytes, traffic.rounds


def run_backward(model):
    model(draw(dist.get_rank(), 0, FACTOR)).backward()
    grads = [param.grad for param in model.parameters()]
    return [grad.to_local() if hasattr(grad, "to_local") else grad for grad in grads]


def call_directly(pipeline):
    return count_traffic(lambda: pipeline(draw(dist.get_rank(), 0, FACTOR)))


def train_with_ddp(pipeline):
    model = nn.parallel.DistributedDataParallel(Net(draw(0, 9, 1.0)))
    pc.attach(pipeline, model)
    return count_traffic(lambda: run_backward(model))


def train_with_a_hook_without_the_model(pipeline):
    model = nn.parallel.DistributedDataParallel(Net(draw(0, 9, 1.0)))
    model.register_comm_hook(None, pc.as_ddp_hook(pipeline))
    return count_traffic(lambda: run_backward(model))


def train_with_diloco(pipeline):
    model = Net(draw(0, 9, 1.0))
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    pc.attach(pc.chain(pc.diloco(1), pipeline), model, optimizer)
    run_backward(model)
    return count_traffic(optimizer.step), list(model.parameters())


def train_with_fsdp(pipeline, **options):
    model = fully_shard(Net(draw(0, 9, FACTOR)), mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    pc.sync_fsdp(pipeline, model, **options)
    return count_traffic(lambda: run_backward(model)), model.seen


def train_with_hsdp(pipeline):
    mesh = init_device_mesh("cpu", (dist.get_world_size(), 1), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(Net(draw(0, 9, 1.0)), mesh=mesh)
    pc.attach(pipeline, model)
    return count_traffic(lambda: run_backward(model))


@on_ranks(2, run=(call_directly, train_with_ddp, train_with_hsdp, train_with_diloco))
def test_a_copy_equals_its_original_on_real_ranks(rank, n, run):
    for name in STAGES:
        assert_same(*map(run, build_twins(name, pc.bucketize())))


@on_ranks(2)
def test_a_copy_equals_its_original_in_a_hook_without_the_model(rank, n):
    for name in ("sqrt4", "rotated", "my_int8", "declared_e5m2", "ring_reduce", "direct_avg"):
        assert_same(*map(train_with_a_hook_without_the_model, build_twins(name)))


@needs_torch("2.9", "pipelines between FSDP2's shards")
@on_ranks(3)
def test_a_copied_codec_equals_its_original_between_shards(rank, n):
    for name in CODECS:
        pipelines = build_twins(name)
        weights = GUIDE_CODECS.get(name) or (get_original(name)(), copy_stage(name)())
        if name.startswith("sqrt"):  # only the built-in ones have a variant for weights
            weights = None, None
        assert_same(*[train_with_fsdp(each, weights=codec) for each, codec in zip(pipelines, weights, strict=True)])
