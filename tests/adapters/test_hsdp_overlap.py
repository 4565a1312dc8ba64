"""Tests that under HSDP, gradient communication between replicas overlaps backward.

The reference model uses FSDP only within each replica, and averages the replicas with `sync_grads` after backward.
"""

import copy
import math
import time
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from ptcollect.foundation.leaves.gradients import on_gradient
from ptcollect.kernels.dispatch import has_kernels
from ptcollect.reducers import replicas
from tests.adapters.replicas import assert_close, assert_equal_on_ranks
from tests.adapters.test_fsdp import assert_identical
from tests.adapters.test_fsdp_steps import build_mesh
from tests.support.platforms import needs_torch
from tests.support.ranks import in_turn, on_ranks

pytestmark = pytest.mark.skipif(not has_kernels(torch.device("cpu")), reason="without kernels nothing is sent early")

WIDTH = 9  # uneven shards
INT8 = pc.chain(pc.error_feedback(), pc.bucketize("64B"), pc.compress("int8"), pc.average())
BF16 = pc.chain(pc.bucketize("64B"), pc.compress("bf16"), pc.average())


class Net(nn.Module):
    """A three-layer MLP that calls the optional callback `probe` just before backward reaches the first layer."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(3))

    def forward(self, x, repeats=None, skips=None, probe=None):
        for index, layer in enumerate(self.layers):
            if index == repeats:  # FSDP reduces it in the checkpoint's pass and in the outer one
                x = checkpoint(layer, layer(x), use_reentrant=True)
            elif index != skips:
                x = layer(x)
            x = x.tanh()
            if index == 0 and probe is not None:
                x.register_hook(lambda _: probe())
        return x.square().mean()


def build(mesh, *, has_plain_head=False, **options):
    model = Net()
    for module in model.layers[:2] if has_plain_head else (*model.layers, model):
        fully_shard(module, mesh=mesh, **options)
    return model


def make_input(step, rank):
    return torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(10 * step + rank)).requires_grad_()


def read_gradients(model):
    return {name: None if p.grad is None else p.grad.to_local() for name, p in model.named_parameters()}


class Pair:
    """Two copies of a model to compare: one synchronized by `attach`, the other by `sync_grads` after backward."""

    def __init__(self, pipeline=INT8, mesh=None, fsdp=None, **options):
        self.mesh, self.pipeline, self.steps = mesh or build_mesh(2, 2), pipeline, 0
        self.model, self.twin = build(self.mesh, **fsdp or {}), build(self.mesh["shard"], **fsdp or {})
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.0)
        self.handle = pc.attach(pipeline, self.model, self.optimizer, **options)
        self.options = {"group": self.mesh["replicate"], "loss_scale": options.get("loss_scale")}
        self.state, self.replica = pipeline.init(self.twin), self.mesh.get_local_rank("replicate")

    def run_backward(self, factor=1.0, probe=None, **options):
        self.steps += 1
        (factor * self.twin(make_input(self.steps, dist.get_rank()), **options)).backward()
        (factor * self.model(make_input(self.steps, dist.get_rank()), probe=probe, **options)).backward()

    def compare(self):
        self.state = pc.sync_grads(self.pipeline, self.twin, self.state, **self.options)
        assert_identical(read_gradients(self.model), read_gradients(self.twin))
        assert_identical(self.handle.state.get("error_feedback"), self.state.get("error_feedback"))

    def clear(self):
        self.model.zero_grad()
        self.twin.zero_grad()

    def take_step(self, is_early=False, **options):
        """Take a step, assert that both models get bitwise equal gradients, and return the number of bytes sent.

        With `is_early`, backward pauses before the first layer until sending has begun, which proves the overlap.
        """
        before = count_bytes(self.handle)
        self.run_backward(probe=wait_for_bytes(self.handle) if is_early else None, **options)
        self.compare()
        self.optimizer.step()
        self.clear()
        return count_bytes(self.handle) - before


def count_bytes(handle):
    return handle.metrics()["bytes"]


def wait_for_bytes(handle, least=1):
    before = count_bytes(handle)

    def wait():
        deadline = time.monotonic() + 30
        while count_bytes(handle) < before + least:
            assert time.monotonic() < deadline, "too little was sent during backward"
            time.sleep(0.002)

    return wait


def compute_mean(n, step, weights=None, **options):
    """Return the gradients of the weighted mean loss of `n` ranks, in float64."""
    model, weights = Net().double(), weights or [1] * n
    for rank, weight in enumerate(weights):
        (weight / sum(weights) * model(make_input(step, rank).double(), **options)).backward()
    return [param.grad for param in model.parameters()]


@on_ranks(4, pipeline=(INT8, BF16), shape=((2, 2), (4, 1)))
def test_gradient_communication_overlaps_backward_from_the_first_step(rank, n, pipeline, shape):
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)
    for fsdp in ({}, {"mp_policy": policy}):
        pair = Pair(pipeline, build_mesh(*shape), fsdp)
        assert len({pair.take_step(is_early=True) for _ in range(3)}) == 1


class Body(Net):
    """A model whose forward pass omits the last layer, which the caller applies separately.

    The output is returned in a container of type `wrap`, in which FSDP may be unable to find the tensor.
    """

    def forward(self, x, wrap, probe):
        x = self.layers[0](x).tanh()
        x.register_hook(lambda _: probe())
        return wrap(hidden=self.layers[1](x).tanh())


@on_ranks(4, wrap=(dict, SimpleNamespace))
def test_gradients_of_a_head_called_outside_the_root_forward_are_sent_during_backward(rank, n, wrap):
    model, mesh = Body(), build_mesh(2, 2)
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh)
    handle, step_bytes = pc.attach("chain(bucketize('1B'), compress('bf16'), average())", model), 0
    for step in range(3):
        model.zero_grad()
        probe = wait_for_bytes(handle, 2 * step_bytes // 3)  # two of the three layers, from the second step
        output = model(make_input(step, rank), wrap, probe)
        model.layers[2](output["hidden"] if wrap is dict else output.hidden).tanh().square().mean().backward()
        assert_close([param.grad for param in model.parameters()], compute_mean(n, step), atol=1e-3)
        step_bytes = count_bytes(handle) // (step + 1)


@on_ranks(4)
def test_sync_fsdp_averages_gradients_in_place(rank, n):
    mesh, addresses = build_mesh(2, 2), {}
    model = build(mesh["shard"])
    handle = pc.sync_fsdp(INT8, model, mesh["replicate"])
    for param in model.parameters():
        on_gradient(param, lambda p: addresses.update({p: p.grad.to_local().data_ptr()}))
    model(make_input(0, rank), probe=wait_for_bytes(handle)).backward()
    assert_close([param.grad for param in model.parameters()], compute_mean(n, 0), atol=1e-3)
    assert [p.grad.to_local().data_ptr() for p in model.parameters()] == [addresses[p] for p in model.parameters()]


@on_ranks(4, repeating=((0, 1), (1,)), layer=(0, 2))
def test_gradients_are_resent_only_in_the_first_step_in_which_fsdp_reduces_a_layer_twice(rank, n, repeating, layer):
    """If FSDP reduces a layer twice on any replica, gradients are sent twice in that step, and once in later steps.

    With ``layer=0``, the second reduction happens after the pipeline has already received all gradients.
    """
    pair = Pair()
    once, repeats = pair.take_step(is_early=True), layer if pair.replica in repeating else None
    assert [pair.take_step(repeats=repeats) for _ in range(2)] == [2 * once, once]
    assert [pair.take_step(), pair.take_step(is_early=True)] == [once, once]


@on_ranks(4)
def test_a_gradient_that_a_hook_changes_after_its_reduction_is_sent_again(rank, n):
    for change in (
        lambda p: p.grad.mul_(3),
        lambda p: p.grad.to_local().mul_(3),
        lambda p: p.grad.data.mul_(3),
        lambda p: p.grad.to_local().data.mul_(3),
        lambda p: setattr(p, "grad", None),
    ):
        pair = Pair()
        shards = [model.layers[2].weight for model in (pair.model, pair.twin)]
        wait = wait_for_bytes(pair.handle)

        def edit(shard=shards[0], change=change, wait=wait, pair=pair):
            wait()
            if pair.replica:
                change(shard)

        pair.run_backward(probe=edit)
        if pair.replica:
            change(shards[1])
        pair.compare()


@on_ranks(4)
def test_gradient_accumulation_sends_once_and_keeps_the_overlap(rank, n):
    pair = Pair()
    once = pair.take_step()
    with pair.handle.no_sync():
        pair.run_backward()
    assert pair.take_step(is_early=True) == once
    for name, models in {
        "set_requires_gradient_sync": (pair.model, pair.twin),
        "set_requires_all_reduce": (pair.model,),
    }.items():
        before = count_bytes(pair.handle)
        for flag in (False, True):
            for model in models:
                getattr(model, name)(flag)
            if not flag:
                pair.run_backward()
        assert count_bytes(pair.handle) == before
        assert pair.take_step(is_early=True) == once
    for is_last in (True, False):  # every pass is synchronized
        pair.model.set_is_last_backward(is_last)
        pair.run_backward(probe=wait_for_bytes(pair.handle))
        pair.compare()
        pair.model.set_is_last_backward(True)
        assert pair.take_step(is_early=True) == once


@on_ranks(4)
def test_unused_and_frozen_parameters_match_sync_grads(rank, n):
    pair = Pair()
    for skipping in ((0, 1), (0, 1), (0, 1), (1,), (), (0,)):
        pair.take_step(skips=1 if pair.replica in skipping else None)
    for freezing in ((0,), (0, 1), ()):
        for each in (pair.model, pair.twin):
            each.layers[1].bias.requires_grad_(pair.replica not in freezing)
        pair.run_backward()
        pair.twin.layers[1].bias.requires_grad_()  # for sync_grads, a gradient is missing
        pair.compare()
        pair.optimizer.step()
        pair.clear()


@on_ranks(4)
def test_parameters_that_fsdp_does_not_manage_are_averaged(rank, n):
    model = build(build_mesh(2, 2), has_plain_head=True)
    handle = pc.attach(INT8, model)
    for step in range(2):  # the first shows that the head is last
        model.zero_grad()
        model(make_input(step, rank), probe=wait_for_bytes(handle) if step else None).backward()
        assert_close([param.grad for param in model.parameters()], compute_mean(n, step), atol=1e-3)
        assert_equal_on_ranks(param.grad for param in model.layers[2].parameters())


@on_ranks(4)
def test_sample_weights_keep_the_overlap(rank, n):
    model, weights = build(build_mesh(2, 2)), [1, 5, 0, 2]
    handle = pc.attach(INT8, model, weight=lambda: weights[rank])
    for step, repeats in enumerate((None, 1, None, None)):
        weights.reverse()
        model.zero_grad()
        model(make_input(step, rank), repeats, probe=wait_for_bytes(handle) if step in (0, 3) else None).backward()
        expected = compute_mean(n, step, weights, repeats=repeats)
        assert_close([param.grad for param in model.parameters()], expected, atol=2e-3)


@on_ranks(4, scale=(1024.0, 1000.0))
def test_an_overflow_under_a_loss_scale_skips_the_step(rank, n, scale):
    pair = Pair(loss_scale=scale)
    pair.take_step(factor=scale, is_early=scale == 1024)
    for count, repeats in enumerate((None, 1), 1):
        pair.run_backward(math.inf if rank > 1 else scale, repeats=repeats)
        pair.compare()
        pair.clear()
        assert pair.handle.metrics()["skipped"] == count
    pair.take_step(factor=scale)


class BackwardError(Exception):
    pass


@needs_torch("2.13", "reset_iter_state")
@on_ranks(4, failing=((0, 1), (1,)))
def test_training_continues_after_an_exception_in_backward(rank, n, failing):
    pair = Pair()
    pair.take_step()
    before, wait, fails = copy.deepcopy(pair.handle.state), wait_for_bytes(pair.handle), pair.replica in failing

    def fail():
        wait()
        dist.barrier()  # every rank has sent something
        if fails:
            raise BackwardError("in backward")

    with pytest.raises(BackwardError if fails else pc.PeerLostError, match="backward"):
        pair.model(make_input(0, rank), probe=fail).backward()
    assert_identical(pair.handle.state, before)
    if not fails:
        pair.twin(make_input(0, rank)).backward()
        assert_identical(read_gradients(pair.model), read_gradients(pair.twin))
    pair.model.reset_iter_state()
    pair.clear()
    pair.handle.state_dict()  # it does not wait for the broken pass
    pair.take_step(is_early=True)


@on_ranks(4)
def test_overlap_continues_after_discarded_gradients_and_a_loaded_checkpoint(rank, n):
    pair = Pair()
    pair.take_step()
    pair.run_backward(probe=wait_for_bytes(pair.handle))
    pair.clear()
    saved, state = copy.deepcopy(pair.handle.state_dict(gather=False)), pair.state
    pair.take_step(is_early=True)
    pair.handle.load_state_dict(saved)
    pair.state = state
    pair.take_step(is_early=True)


@on_ranks(4)
def test_other_calls_on_the_group_work_during_backward(rank, n):
    pair, means = Pair(), []
    group = pair.mesh.get_group("replicate")

    def call():
        means.append(float(pc.average()(torch.tensor(float(pair.replica)), group=group)))

    for _ in range(2):
        pair.run_backward(probe=call)
        pair.compare()
    assert means == [0.5, 0.5]


@on_ranks(4, swaps=(False, True))
def test_two_models_in_one_backward_pass_match_sync_grads(rank, n, swaps):
    """Two attached models that share a backward pass get the same gradients as with `sync_grads`.

    With `swaps`, the two replicas run the models in opposite orders.
    """
    mesh = build_mesh(2, 2)
    pairs = [Pair(mesh=mesh), Pair(mesh=mesh)]
    for step in range(3):
        order = list(enumerate(pairs))[:: -1 if swaps and pairs[0].replica else 1]
        for name in ("model", "twin"):
            sum(getattr(pair, name)(make_input(2 * step + index, rank)) for index, pair in order).backward()
        for pair in pairs:
            pair.compare()
            pair.optimizer.step()
            pair.clear()


@on_ranks(4)
def test_overlap_is_disabled_if_it_would_need_a_second_copy_of_the_gradients(rank, n):
    mesh = build_mesh(2, 2)
    clipped = 'chain(bucketize("64B"), compress("int8"), average(axis="replicate"), clip_by_global_norm(1e9))'
    for pipeline, group, fsdp in (
        (pc.chain(pc.bucketize("64B"), pc.average()), mesh["replicate"], {}),
        (pc.chain(BF16, pc.scale(1.0)), None, {}),
        (pc.chain(pc.bucketize("64B"), pc.compress("int8"), pc.all_gather_avg()), None, {}),
        (clipped, mesh, {}),
        (INT8, None, {"offload_policy": CPUOffloadPolicy(pin_memory=False)}),
    ):
        model = build(mesh, **fsdp)
        pc.attach(pipeline, model, group=group)
        with mock.patch("ptcollect.adapters.fsdp.early_call.start_in_backward", side_effect=AssertionError):
            model(make_input(0, rank)).backward()
        assert_close([param.grad for param in model.parameters()], compute_mean(n, 0), atol=1e-3)


@on_ranks(4)
def test_pipeline_parallel_stages_get_the_mean_gradient(rank, n):
    mesh = init_device_mesh("cpu", (2, 2, 1), mesh_dim_names=("pp", "replicate", "shard"))
    index, layers = mesh.get_local_rank("pp"), Net().layers
    module = fully_shard(layers[index], mesh=mesh["replicate", "shard"])
    pc.attach(INT8, module)
    stage = PipelineStage(module, index, 2, torch.device("cpu"), group=mesh.get_group("pp"))
    schedule = Schedule1F1B(stage, 2, nn.MSELoss())
    for step in range(2):
        module.zero_grad()
        x = make_input(step, rank % 2).detach()
        schedule.step(target=x) if index else schedule.step(x)
        exact, x = Net().layers.double(), torch.cat([make_input(step, each) for each in range(2)]).double()
        nn.functional.mse_loss(exact[1](exact[0](x)), x).backward()
        assert_close([p.grad for p in module.parameters()], [p.grad for p in exact[index].parameters()], atol=5e-3)


@on_ranks(4)
def test_replicas_whose_weights_drift_apart_warn(rank, n):
    pair = Pair()
    pair.take_step()
    pair.model.layers[0].bias.detach().add_(pair.replica)
    for step in range(1, 8):
        pair.model.zero_grad()
        difference = "'layers.0.bias' has different values"
        with pytest.warns(RuntimeWarning, match=difference) if step == 7 else nullcontext():
            pair.model(make_input(step, rank)).backward()
        pair.optimizer.step()


@on_ranks(4, way=in_turn(["broadcast", "check", "trust", "sync_fsdp"]))
def test_replica_equality_check_hashes_each_weight_at_most_once(rank, n, way):
    mesh = build_mesh(2, 2)
    model = build(mesh)
    with mock.patch.object(replicas, "_digest", wraps=replicas._digest) as digest:
        pc.sync_fsdp(INT8, model, mesh["replicate"]) if way == "sync_fsdp" else pc.attach(INT8, model, replicas=way)
        model(make_input(0, rank)).backward()
    assert digest.call_count == (0 if way == "trust" else 6)


@on_ranks(4)
def test_replicas_made_unequal_via_param_data_after_attach_raise_in_the_first_step(rank, n):
    model = build(build_mesh(2, 2))
    pc.attach(INT8, model)
    for param in model.parameters():
        param.data.add_(rank // 2)
    with pytest.raises(pc.TreeMismatchError, match="replicas differ"):
        model(make_input(0, rank)).backward()


@on_ranks(4)
def test_meta_parameters_initialized_unequally_after_attach_raise_in_the_first_step(rank, n):
    model = fully_shard(Net().to("meta"), mesh=build_mesh(2, 2))
    pc.attach(INT8, model)
    for param in model.to_empty(device="cpu").parameters():
        param.detach().fill_(rank // 2)
    with pytest.raises(pc.TreeMismatchError, match="replicas differ"):
        model(make_input(0, rank)).backward()
