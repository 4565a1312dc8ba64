"""Adapters run a custom stage where they run a built-in one, and overlap it with backward as much."""

import time

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from ptcollect.kernels.dispatch import has_kernels
from tests.random_programs.custom_stages import declared_transposed, fixed_six_bits
from tests.support.copied_stages import copy_stage, declared_e5m2, my_int8
from tests.support.platforms import needs_torch
from tests.support.ranks import on_ranks

LAYERS = 6
PATIENCE = 30  # seconds


@pc.reducer
async def rounded_avg(x, comm):
    """A mean with a wire format of its own."""
    rows = await comm.all_gather(x.bfloat16())
    return rows.view(comm.size, -1).to(x.dtype).mean(0)


@pc.transform(init=torch.zeros_like, consensus=True, leafwise=True)
async def smooth(tree, reduce, state):
    averages = {path: leaf.lerp(state[path], 0.9) for path, leaf in tree.items()}
    return await reduce(averages), averages


@pc.transform(consensus=True, leafwise=True)
async def halve(tree, reduce, reduce_compressed):
    result, _ = await reduce_compressed({path: leaf / 2 for path, leaf in tree.items()}, lambda path, x: x)
    return result


def build_hsdp_mesh(n):
    return init_device_mesh("cpu", (2, n // 2), mesh_dim_names=("replicate", "shard"))


@on_ranks(2, 4)
def test_a_custom_reducer_runs_between_the_replicas_of_hsdp(rank, n):
    model = fully_shard(nn.Linear(4, 2, bias=False), mesh=build_hsdp_mesh(n))
    handle = pc.attach(pc.chain(pc.bucketize(), rounded_avg()), model)
    model(torch.full((4,), 1.001 + 2 * (2 * rank // n))).sum().backward()
    handle.remove()
    assert model.weight.grad.to_local().unique().tolist() == [2.0]  # the exact mean is 2.001


@needs_torch("2.9", "pipelines between FSDP2's shards")
@on_ranks(2)
def test_a_custom_reducer_between_shards_raises(rank, n):
    model = fully_shard(nn.Linear(4, 2), mesh=init_device_mesh("cpu", (n,)))
    with pytest.raises(pc.PipelineError, match=r"rounded_avg\(\) cannot run between shards.*group=.*average\(\)"):
        pc.attach(rounded_avg(), model)
    pc.attach(pc.average(), model).remove()


def assert_later_layers_are_sent_early(model, pipeline):
    """Hold backward before the first layer until the others have been sent."""

    def wait_for_later_layers(_):
        deadline = time.monotonic() + PATIENCE
        while sent.bytes < expected_bytes:
            assert time.monotonic() < deadline, f"only {sent.bytes} of {expected_bytes} bytes were sent during backward"
            time.sleep(0.005)

    def watch_output(module, inputs, output):
        output.register_hook(wait_for_later_layers)

    handle, expected_bytes = pc.attach(pipeline, model), 0
    model[0].register_forward_hook(watch_output)
    gradients = []
    for _ in range(2):
        model.zero_grad()
        with pc.traffic() as sent:
            model(torch.full((model[0].in_features,), 1.0 + torch.distributed.get_rank())).sum().backward()
        expected_bytes = 0.6 * sent.bytes  # more than the first of the two rounds of all buckets
        gradients.append([param.grad.clone() for param in model.parameters()])
    handle.remove()
    if not pipeline.stateful:
        assert all(map(torch.equal, *gradients))


def build_layers(width):
    torch.manual_seed(0)
    return nn.Sequential(*[nn.Linear(width, width, bias=False) for _ in range(LAYERS)])


TRANSFORMS = {
    "decorated": pc.chain(smooth(), pc.average()),
    "class": pc.chain(declared_transposed(), pc.average()),
    "after the reducer": pc.chain(pc.average(), smooth()),
    "compressor": pc.chain(pc.error_feedback(), halve(), pc.average()),
}


@on_ranks(2, name=tuple(TRANSFORMS))
def test_a_leafwise_custom_transform_overlaps_with_backward(rank, n, name):
    # In a function's fixed order, buckets below 8 MiB wait for the next. `average` packs leaves of up to 256 x 256.
    width = 1500 if name in ("decorated", "compressor") else 260
    assert_later_layers_are_sent_early(build_layers(width), TRANSFORMS[name])


HSDP_PIPELINES = {
    "block codec": lambda: pc.chain(pc.compress(my_int8()), pc.average()),
    "fixed blocks": lambda: pc.chain(pc.compress(fixed_six_bits()), pc.average()),
    "no scale": lambda: pc.chain(pc.compress(declared_e5m2()), pc.average()),
    "copied ring": lambda: pc.chain(pc.compress("sqrt8"), copy_stage("ring_reduce")()),
}


@pytest.mark.skipif(not has_kernels(torch.device("cpu")), reason="without kernels nothing is sent early")
@on_ranks(2, name=tuple(HSDP_PIPELINES))
def test_a_custom_codec_or_reducer_overlaps_with_backward_under_hsdp(rank, n, name):
    model, mesh = build_layers(512), build_hsdp_mesh(n)  # large enough for results to stay encoded
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    assert_later_layers_are_sent_early(model, HSDP_PIPELINES[name]())
