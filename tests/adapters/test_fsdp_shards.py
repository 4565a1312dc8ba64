"""Tests of `sync_fsdp` without a `group`, where it replaces FSDP2's reduce-scatter. Stock FSDP2 is the reference."""

import copy
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from ptcollect.reducers import between_shards
from tests.support import ranks
from tests.support.nodes import launch_as
from tests.support.ranks import in_turn, on_ranks

DENSE = pc.all_to_all_avg()
FEEDBACK = pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress("int4"), pc.ring_reduce())
OPTIONS = {
    "float32": {},
    "mixed": {"mp_policy": MixedPrecisionPolicy(torch.bfloat16, torch.float32)},
    "bfloat16": {"mp_policy": MixedPrecisionPolicy(torch.bfloat16)},
    "float16": {"mp_policy": MixedPrecisionPolicy(torch.float16)},
    "columns": {"shard_placement_fn": lambda param: Shard(1) if param.shape == (7, 6) else None},
}


class Net(nn.Module):
    """A model with uneven and empty shards, and two heads of equal size in one FSDP unit."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.trunk, self.heads = nn.Linear(6, 7), nn.ModuleList(nn.Linear(7, 1) for _ in range(2))

    def forward(self, x, head):
        return self.heads[head](self.trunk(x).tanh()).square().mean()


def build(**options):
    model = Net()
    fully_shard(model.trunk, **options)
    return fully_shard(model, **options)


def backward(model, step=0, factor=1.0):
    x = torch.randn(4, 6, generator=torch.Generator().manual_seed(10 * step + dist.get_rank()))
    (factor * model(x, step % 2)).backward()
    return {name: param.grad.full_tensor() for name, param in model.named_parameters() if param.grad is not None}


@on_ranks(2, kind=OPTIONS, by_parameter=in_turn([False, True]))
def test_uncompressed_pipeline_matches_stock_fsdp_bitwise(rank, n, kind, by_parameter):
    stock, model = build(**OPTIONS[kind]), build(**OPTIONS[kind])
    handle = pc.sync_fsdp(pc.partition({"trunk.*": DENSE, "heads.*": DENSE}) if by_parameter else DENSE, model)
    stock.set_requires_gradient_sync(False)
    with handle.no_sync():
        assert backward(model) == backward(stock) == {}
    stock.set_requires_gradient_sync(True)
    for step in range(2):
        torch.testing.assert_close(backward(model, step), backward(stock, step), rtol=0, atol=0)
    sent = handle.metrics()["bytes"]
    handle.remove()
    backward(model)
    assert handle.metrics()["bytes"] == sent > 0


def check_gradient_conservation(rank, n):
    stock, model = build(), build()
    handle = pc.sync_fsdp(FEEDBACK, model)
    with mock.patch.object(between_shards, "_PIECE", 5):
        for step in range(3):  # the gradients add up
            got, expected = backward(model, step), backward(stock, step)
    for name, residual in copy.deepcopy(handle.state["error_feedback"]["residual"]).items():
        dist.all_reduce(residual)
        torch.testing.assert_close(got[name] + residual / n, expected[name])
    assert handle.state["step"] == 3
    return handle.state_dict(), expected["trunk.weight"] - got["trunk.weight"]


def load_residual(rank, n, saved):
    return pc.sync_fsdp(FEEDBACK, build(), state=saved).state["error_feedback"]["residual"]["trunk.weight"]


def test_error_feedback_conserves_gradients_and_loads_on_fewer_shards():
    saved, missing = ranks.run(3, check_gradient_conservation)[0]
    assert missing.abs().max() > 1e-4
    torch.testing.assert_close(sum(ranks.run(2, load_residual, {"saved": saved})) / 2, missing)


@on_ranks(2)
def test_overflow_in_one_fsdp_unit_leaves_all_residuals_unchanged(rank, n):
    model = build()
    handle = pc.sync_fsdp(pc.recipes.loco(), model, loss_scale=4.0)
    backward(model, factor=4.0)
    before = copy.deepcopy(handle.state["error_feedback"])
    model.trunk.register_forward_hook(lambda _, x, y: y.register_hook(lambda grad: grad / rank) and None)
    assert backward(model, factor=4.0)["trunk.weight"].isnan().all()
    torch.testing.assert_close(handle.state["error_feedback"], before, rtol=0, atol=0)
    assert handle.metrics()["skipped"] == 1


@pytest.mark.skipif(not hasattr(FSDPModule, "reset_iter_state"), reason="this FSDP cannot continue after an error")
@on_ranks(2, reentrant=(False, True), reload=(False, True))
def test_a_failed_backward_pass_leaves_no_residual(rank, n, reentrant, reload):
    class Layers(nn.ModuleList):
        def forward(self, x):
            for layer in self:
                x = checkpoint(layer, x, use_reentrant=True) if reentrant else layer(x)
            return x.square().sum()

    def train(fails):
        torch.manual_seed(0)
        model = fully_shard(Layers(fully_shard(nn.Linear(6, 6)) for _ in range(2)))
        handle, x = pc.sync_fsdp(FEEDBACK, model), torch.randn(n, 4, 6)[rank].requires_grad_()
        saved = handle.state_dict(gather=False)
        model(x).backward()
        if fails:
            loss = model(x)  # keeps the graph alive
            with x.register_hook(lambda _: 1 / 0), pytest.raises(ZeroDivisionError, match="by zero"):
                loss.backward()
            model.reset_iter_state()
        if reload:
            handle.load_state_dict(saved)
        model(x).backward()
        return handle.state["step"], handle.state["error_feedback"]

    torch.testing.assert_close(train(fails=True), train(fails=False), rtol=0, atol=0)


@on_ranks(4, source=("mesh", "launcher", "hosts"))
def test_hierarchical_pipelines_match_stock_fsdp_with_two_messages_per_unit(rank, n, source):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))._flatten() if source == "mesh" else None
    expected = backward(build())
    exact = pc.chain(pc.bucketize(), pc.shard("local"), pc.all_to_all_avg(axis="node"))
    for pipeline, tolerance in ((exact, 1e-6), (pc.recipes.qgz(), 0.1), (pc.recipes.sdp4bit(), 0.1)):
        model = build(mesh=mesh)
        variables = {"mesh": {"LOCAL_WORLD_SIZE": "1"}, "launcher": {"LOCAL_WORLD_SIZE": "2"}, "hosts": {}}[source]
        with launch_as(variables, "aabb"[rank] if source == "hosts" else "a"):
            pc.sync_fsdp(pipeline, model)
        with pc.traffic() as traffic:
            torch.testing.assert_close(backward(model), expected, rtol=0, atol=tolerance)
        assert traffic.messages == 2 * 2, "one to the neighbor and one to the other node, for each unit"


@on_ranks(2, 4)
def test_weight_compression_rounds_gathered_weights_but_not_the_stored_shards(rank, n):
    stock, model = build(), build(reshard_after_forward=2)
    pc.sync_fsdp(DENSE, model, weights="bf16")
    for param in stock.parameters():
        param.detach().copy_(param.detach().bfloat16())
    torch.testing.assert_close(backward(model), backward(stock))
    assert torch.equal(model.trunk.weight.full_tensor(), Net().trunk.weight)


@on_ranks(2, codec=("int8", "fp8", "bf16"))
def test_compressed_weights_under_mixed_precision_give_gradients_close_to_stock_fsdp(rank, n, codec):
    stock, model = build(**OPTIONS["mixed"]), build(**OPTIONS["mixed"])
    pc.attach(DENSE, model, weights=codec)
    torch.testing.assert_close(backward(model), backward(stock), rtol=0, atol=0 if codec == "bf16" else 0.06)


@on_ranks(4)
def test_sharded_replicas_get_the_global_mean_or_warn_if_unsynchronized(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    both, hybrid, forgotten = build(mesh=mesh["shard"]), build(mesh=mesh), build(mesh=mesh["shard"])
    for model in (both, hybrid, forgotten):
        pc.attach(DENSE, model)
    pc.attach(DENSE, both, group=mesh["replicate"])
    for model in (both, hybrid):
        torch.testing.assert_close(backward(model), backward(build()))
    with pytest.warns(RuntimeWarning, match="2 of 4 ranks"):
        backward(forgotten)


@on_ranks(2)
def test_unsupported_pipelines_and_weight_codecs_between_shards_are_rejected(rank, n):
    model = build()
    clipped = pc.chain(DENSE, pc.clip_by_global_norm(1.0))
    with pytest.warns(UserWarning, match="averages twice"):
        twice = pc.chain(DENSE, DENSE)
    for pipeline in (pc.recipes.power_sgd(), pc.median_avg(), pc.ring_reduce("sum"), clipped, twice):
        with pytest.raises(pc.PipelineError, match=r"cannot run between shards.*sqrt8"):
            pc.sync_fsdp(pipeline, model)
    with pytest.raises(pc.PipelineError, match="the codec is random"):
        pc.sync_fsdp(DENSE, model, weights=pc.codecs.randk(0.5))
    with pytest.raises(TypeError, match="call without group="):
        pc.sync_fsdp(DENSE, model, None, weights="int8")


class Experts(torch.nn.Module):
    """Two experts of equal size and a bias, in one FSDP unit."""

    def __init__(self, size):
        super().__init__()
        self.first, self.second, self.bias = (torch.nn.Parameter(torch.ones(4, size)) for _ in range(3))

    def forward(self, expert, factor=1.0):
        return factor * ((self.first, self.second)[expert] + self.bias).sum()


@on_ranks(2, pipeline=("dense", "sqrt8", "int8", "bf16"), size=(5, 256), is_frozen=in_turn([False, True]))
def test_ranks_that_use_different_experts_of_one_unit_raise(rank, n, pipeline, size, is_frozen):
    model = fully_shard(Experts(size))
    pc.attach(pipeline, model)
    for expert in (0, 1):  # the same on all ranks
        model(expert, 1.0 + rank).backward()
    means = [param.grad.full_tensor().mean().item() for param in model.parameters()]
    assert means == pytest.approx([1.5, 1.5, 3.0], rel=0.02)
    (model.second, model.first)[rank].requires_grad_(not is_frozen)
    with pytest.raises(pc.TreeMismatchError, match=r"differ in leaf '.*first.*use every parameter on all ranks"):
        model(rank).backward()
