"""FSDP2 on a device: results, stream races and host waits."""

import copy
import os
import re

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard

import ptcollect as pc
from ptcollect.foundation.leaves.dtensors import local
from tests.adapters.replicas import MEAN, build_model, make_batch
from tests.gpu.devices import COUNTS_WAITS, DEVICE, record_host_waits, reuses_ranks, run_on_device
from tests.gpu.test_average import use_kernels

pytestmark = reuses_ranks
FEEDBACK = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.all_to_all_avg())
BF16 = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)


def shard_model(mesh, **options):
    model = build_model(width=4).to(DEVICE)  # layers of one size reuse the same blocks
    for module in (*model[::2], model):
        fully_shard(module, mesh=mesh, **options)
    return model


def accumulate_gradients(model, rank, passes, factor=1.0):
    """Run `passes` forward and backward passes, and return the host-device synchronizations that they cause."""
    model.zero_grad()
    batches = [make_batch(model, index, rank).mul(factor).to(DEVICE) for index in range(passes)]
    with record_host_waits() as waits:
        for x in batches:
            model(x).float().square().mean().backward()
    return waits


def assert_mean_of_ranks(model, mesh, n, passes, tolerance):
    reference = build_model(width=4).double()
    for rank in range(n):
        for index in range(passes):
            (reference(make_batch(reference, index, rank)).square().mean() / n).backward()
    for param, expected in zip(model.parameters(), reference.parameters(), strict=True):
        shard = expected.grad.chunk(mesh.size())[mesh.get_local_rank()]
        atol = tolerance * float(expected.grad.abs().max())
        torch.testing.assert_close(local(param.grad).cpu().double(), shard, rtol=0, atol=atol)


def check_gradients(rank, n, between):
    mesh = init_device_mesh(DEVICE, (2, n // 2), mesh_dim_names=("replicate", "shard"))
    cases = [(MEAN, {}, 3, 1e-5), (MEAN, {"mp_policy": BF16}, 1, 0.05), (FEEDBACK, {"mp_policy": BF16}, 2, 0.05)]
    cases += [(FEEDBACK, {"offload_policy": CPUOffloadPolicy(pin_memory=False)}, 1, 0.02)]
    for pipeline, options, passes, tolerance in cases:
        model = shard_model(mesh["shard"] if between == "replicas" else mesh, **options)
        pc.sync_fsdp(pipeline, model, mesh["replicate"] if between == "replicas" else ...)
        accumulate_gradients(model, rank, passes)
        assert_mean_of_ranks(model, mesh["shard"], n, passes, tolerance)


@pytest.mark.parametrize("between", ["shards", "replicas"])
def test_gradients_are_the_mean_and_no_buffer_is_reused_early(between):
    run_on_device(4, check_gradients, between=between)


def check_unfinalized_backward(rank, n):
    mesh = init_device_mesh(DEVICE, (n, 1), mesh_dim_names=("replicate", "shard"))
    for shards, pipeline, group in ((mesh["shard"], MEAN, mesh["replicate"]), (mesh["replicate"], FEEDBACK, ...)):
        model = shard_model(shards)
        model.set_is_last_backward(False)
        pc.sync_fsdp(pipeline, model, group)
        accumulate_gradients(model, rank, 1)
        assert_mean_of_ranks(model, shards, n, 1, 0.02)


def test_a_step_waits_for_the_reductions_even_if_is_last_backward_is_false():
    run_on_device(2, check_unfinalized_backward)


def check_offloaded_replicas(rank, n):
    mesh = init_device_mesh(DEVICE, (n, 1), mesh_dim_names=("replicate", "shard"))
    model = shard_model(mesh["shard"], offload_policy=CPUOffloadPolicy())
    model.set_is_last_backward(False)
    pc.sync_fsdp(MEAN, model, mesh["replicate"])
    waits = accumulate_gradients(model, rank, 1)
    assert not COUNTS_WAITS or any(re.search("fsdp[./]steps", place) for place in waits)
    assert_mean_of_ranks(model, mesh["shard"], n, 1, 1e-5)


@pytest.mark.skipif(DEVICE == "cpu", reason="offloading pins memory, which needs an accelerator")
def test_the_host_waits_for_offloaded_gradients_before_it_sends_them():
    run_on_device(2, check_offloaded_replicas)


def check_hybrid_mesh(rank, n):
    mesh = init_device_mesh(DEVICE, (2, n // 2), mesh_dim_names=("replicate", "shard"))
    model = shard_model(mesh)
    pc.attach(FEEDBACK, model)
    accumulate_gradients(model, rank, 2)
    assert_mean_of_ranks(model, mesh["shard"], n, 2, 0.04)


def test_a_pipeline_takes_the_place_of_hsdps_all_reduce():
    run_on_device(4, check_hybrid_mesh)


def check_two_roots(rank, n):
    mesh, reads = init_device_mesh(DEVICE, (n,)), []
    clean, overflowing = roots = torch.nn.ModuleList([shard_model(mesh), shard_model(mesh)])
    handle = pc.sync_fsdp(FEEDBACK, roots, loss_scale=lambda: reads.append(None) or 1.0)
    reads.clear()
    accumulate_gradients(clean, rank, 1)
    accumulate_gradients(overflowing, rank, 1, torch.nan if rank else 1.0)
    assert_mean_of_ranks(clean, mesh, n, 1, 0.02)
    assert (len(reads), handle.metrics()["skipped"]) == (2, 1)


def test_two_fsdp_models_each_read_the_loss_scale_once_and_overflow_independently():
    run_on_device(2, check_two_roots)


def check_skipped_step(rank, n, replicas):
    mesh = init_device_mesh(DEVICE, (replicas, n // replicas), mesh_dim_names=("replicate", "shard"))
    model = shard_model(mesh if replicas > 1 else mesh["shard"])
    handle = pc.sync_fsdp(FEEDBACK, model)
    # The first step also empties torch's cache before NCCL connects.
    first_waits = [wait for wait in accumulate_gradients(model, rank, 1) if "cuda/memory.py" not in wait]
    assert len(first_waits) == COUNTS_WAITS, first_waits
    waits = accumulate_gradients(model, rank, 1)
    assert len(waits) == COUNTS_WAITS, waits
    before = copy.copy(handle.state["error_feedback"]["residual"])

    def overflow(layer, *_):  # one element of one bias, which lies in the last shard
        mask = torch.tensor([1.0, 1.0, 1.0, torch.inf if rank == 0 else 1.0]).to(DEVICE)
        layer.bias.register_hook(lambda grad: grad * mask)

    model[4].register_forward_hook(overflow, prepend=True)
    accumulate_gradients(model, rank, 1)
    assert all(local(param.grad).cpu().isnan().all() for param in model.parameters())
    assert all(residual is before[name] for name, residual in handle.state["error_feedback"]["residual"].items())
    assert (handle.metrics()["skipped"], handle.state["step"]) == (1, 3)


@pytest.mark.parametrize("replicas", [1, 2])
def test_one_host_wait_per_step_finds_an_overflow_in_any_shard(replicas):
    run_on_device(2 * replicas, check_skipped_step, replicas=replicas)


def check_two_levels(rank, n):
    os.environ["GROUP_RANK"] = str(rank // 2)
    mesh = init_device_mesh(DEVICE, (n,))
    int8 = pc.chain(pc.compress("int8"), pc.average())
    for pipeline, weights, fused, tolerance in (
        ("dense", None, False, 1e-5),
        ("fp16", None, True, 2e-3),
        (int8, None, False, 0.02),
        (FEEDBACK, None, True, 0.02),
        (FEEDBACK, "int8", True, 0.05),
    ):
        model = shard_model(mesh)
        pc.attach(pipeline, model, weights=weights)
        with use_kernels(fused=fused):
            accumulate_gradients(model, rank, 2)
        assert_mean_of_ranks(model, mesh, n, 2, tolerance)


def test_fsdp_across_two_nodes_gives_the_mean_gradient():
    run_on_device(4, check_two_levels)


class TwoHeads(torch.nn.Module):
    """A model with two heads of equal size in the root FSDP unit, which is reduced last."""

    def __init__(self):
        super().__init__()
        self.first, self.second = torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)
        self.inner = torch.nn.Linear(4, 4)

    def forward(self, x, head):
        return self.inner((self.first, self.second)[head](x)).sum()


def check_different_heads(rank, n):
    mesh, model, x = init_device_mesh(DEVICE, (n,)), TwoHeads().to(DEVICE), torch.ones(2, 4).to(DEVICE)
    for module in (model.inner, model):
        fully_shard(module, mesh=mesh)
    handle = pc.attach(FEEDBACK, model)
    model(x, 0).backward()
    with pytest.raises(pc.TreeMismatchError, match=r"reduce the same parameters.*differ in .*first\.(weight|bias)"):
        model(x, rank).backward()
    assert handle.state["step"] == 1


@pytest.mark.skipif(DEVICE == "cpu", reason="on CPUs the ranks compare at each unit")
def test_ranks_that_reduce_different_parameters_raise_at_the_end_of_the_step():
    run_on_device(2, check_different_heads, new=True)
