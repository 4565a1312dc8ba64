"""Tests gradient synchronization under HSDP on GPUs.

Gradients must be sent during backward, with little extra memory. The "dense" pipeline must use FSDP's own reduction.
"""

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from tests.cuda.peak_memory import measure_peaks
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins.counters import HAS_COUNTERS, count_overlapping_launches, read_counters
from tests.cuda.training import (
    STEPS,
    TOLERANCES,
    attach_to_new_model,
    build_mesh,
    build_model,
    build_sgd,
    compute_loss,
    finish_training,
    gather_weights,
    make_batch,
    measure_error,
    train,
    train_on_cpu,
    wrap_model,
)
from tests.gpu.devices import needs_standins, reuses_ranks

pytestmark = reuses_ranks
INT8 = 'chain(error_feedback(), bucketize("1KiB"), compress("int8"), average())'


def watch_first_layer(model, function):
    """Register a hook that calls `function` whenever the backward pass reaches the model's first layer.

    At that point, only the first layer's gradients remain to be reduced.
    """
    return model[0].register_forward_hook(lambda layer, x, y: y.register_hook(lambda _: function()) and None)


def check_overlap(rank, n):
    model, optimizer, handle = attach_to_new_model("hsdp", INT8)
    sent, launches = [], []
    watch_first_layer(model, lambda: sent.append(handle.metrics()["bytes"]))
    if HAS_COUNTERS:
        watch_first_layer(model, lambda: launches.append(count_overlapping_launches()))
    train(model, optimizer, range(STEPS))
    per_step = handle.metrics()["bytes"] / STEPS
    assert all(each / per_step - step > 0.25 for step, each in enumerate(sent)), (sent, per_step)
    if HAS_COUNTERS:
        assert min(launches) >= 2, "backward waits for the launches"
    assert measure_error(finish_training(model, handle), train_on_cpu(n, STEPS)) < TOLERANCES["int8"]


def test_gradients_of_fsdp_units_are_sent_while_backward_continues():
    run_on_gpus(4, check_overlap, nodes=2, environment=EAGER)


def clamp_leaves(tree):
    return {path: leaf.clamp(-0.01, 0.01) for path, leaf in tree.items()}


def check_early_call(rank, pipeline, dtype):
    mesh = build_mesh("hsdp")
    model, reference = wrap_model("hsdp", build_model().to(dtype)), build_model().to("cuda", dtype)
    for module in (*reference, reference):
        fully_shard(module, mesh=mesh["shard"])
    handle, state, sent = pc.attach(pipeline, model), None, []
    watch_first_layer(model, lambda: sent.append(handle.metrics()["bytes"]))
    for step in range(2):
        before = handle.metrics()["bytes"]
        for each in (model, reference):
            each.zero_grad()
            compute_loss(each, make_batch(rank, step).to("cuda", dtype)).backward()
        assert sent[step] > before, pipeline
        state = pc.sync_grads(pipeline, reference, state, group=mesh["replicate"])
        for param, expected in zip(model.parameters(), reference.parameters(), strict=True):
            assert torch.equal(param.grad.to_local().cpu(), expected.grad.to_local().cpu()), pipeline
    handle.remove()


def check_other_early_calls(rank, n):
    buckets = pc.bucketize("1KiB")
    sqrt8 = pc.chain(buckets, pc.compress("sqrt8"), pc.average())
    for pipeline, dtype in (
        (sqrt8, torch.bfloat16),
        (pc.parse(INT8), torch.bfloat16),
        (pc.chain(buckets, pc.compress(pc.codecs.int8(stochastic=True)), pc.average()), torch.float32),
        (pc.chain(sqrt8, pc.stateless(clamp_leaves)), torch.float32),
        (pc.chain(buckets, pc.average(), pc.momentum(0.9)), torch.float32),
    ):
        check_early_call(rank, pipeline, dtype)


def test_overlap_with_backward_preserves_results_for_bf16_stochastic_and_multi_stage_pipelines():
    run_on_gpus(4, check_other_early_calls, nodes=2, environment=EAGER)


def check_unused_parameter(rank, n):
    model, seen = build_model(), []
    model[1].unused = nn.Parameter(torch.ones(4))
    model = wrap_model("hsdp", model)
    record = pc.stateless(lambda tree: seen.append(tree["1.unused"]) or tree)
    pc.attach(pc.chain(pc.bucketize("1KiB"), pc.average(), record), model)
    train(model, build_sgd(model), range(3))
    assert seen == [None] * 3


def test_a_stage_after_the_reducer_runs_once_per_step_on_the_final_gradients():
    run_on_gpus(4, check_unused_parameter, nodes=2, environment=EAGER)


def compute_shared_loss(model, x, repeats):
    """Return the loss with the layer at index `repeats` applied twice, so that FSDP reduces its gradient twice."""
    for index, layer in enumerate(model):
        x = checkpoint(layer, layer(x), use_reentrant=True) if index == repeats else layer(x)
    return x.square().mean()


def assert_mean_gradients(model, n, step, repeats=(None, None)):
    """Check the gradients against a float64 reference; `repeats` gives the layer that each replica applies twice."""
    exact = build_model().double()
    for rank in range(n):
        (
            compute_shared_loss(exact, make_batch(rank, step).double().requires_grad_(), repeats[rank // 2]) / n
        ).backward()
    for param, expected in zip(model.parameters(), exact.parameters(), strict=True):
        torch.testing.assert_close(param.grad.full_tensor().cpu().double(), expected.grad, rtol=0, atol=5e-4)


def build_shared_model():
    model = wrap_model("hsdp", build_model())
    model.forward = lambda x, repeats=None: compute_shared_loss(model, x, repeats)
    return model, pc.attach(INT8, model)


def check_second_reduction(rank, n):
    model, _ = build_shared_model()
    regular = None, None
    for step, repeats in enumerate([regular, (2, 2), regular, (None, 0), regular, (1, None), (1, None)]):
        model.zero_grad()
        model(make_batch(rank, step).cuda().requires_grad_(), repeats[rank // 2]).backward()
        assert_mean_gradients(model, n, step, repeats)


def test_reducing_a_layer_twice_does_not_race_with_the_running_gradient_sync():
    run_on_gpus(4, check_second_reduction, nodes=2, environment=EAGER)


def check_accumulation(rank, n):
    model, handle = build_shared_model()
    x = make_batch(rank, 0).cuda()
    with handle.no_sync():
        (model(x) / 4).backward()
    model.set_is_last_backward(False)
    (model(x) / 4).backward()
    model.set_is_last_backward(True)
    (model(x) / 2).backward()
    assert_mean_gradients(model, n, 0)


def test_gradient_accumulation_does_not_race_with_the_running_gradient_sync():
    run_on_gpus(4, check_accumulation, nodes=2, environment=EAGER)


def build_layers():
    return nn.Sequential(*(nn.Linear(1024, 1024, bias=False) for _ in range(16)))


def test_peak_memory_includes_residuals_and_payloads_but_no_gradient_copy():
    pipeline = INT8.replace("1KiB", "2MiB")
    stock, int8 = (
        max(measure_peaks(build_layers, "hsdp", each, n=4, steps=2, environment=EAGER)) for each in (None, pipeline)
    )
    assert 2 * (int8 - stock) <= 2.5  # in units of a rank's shard


def test_a_stochastic_codec_allocates_no_copy_of_the_gradient():
    pipeline = 'chain(bucketize("1MiB"), compress(int8(stochastic=True)), average())'
    stock, ours = (
        max(measure_peaks(build_layers, "hsdp", each, n=4, steps=2, environment=EAGER)) for each in (None, pipeline)
    )
    assert 2 * (ours - stock) <= 0.5


def check_plain_mean(rank, n, wrapper):
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)
    runs, costs = [], []
    for pipeline in (None, "dense"):
        model = wrap_model(wrapper, build_model(), mp_policy=policy)
        optimizer = build_sgd(model)
        handle = pipeline and pc.attach(pipeline, model, optimizer)
        train(model, optimizer, range(1))
        if HAS_COUNTERS:
            before = read_counters()
        train(model, optimizer, range(1, 3))
        if HAS_COUNTERS:
            counts = read_counters() - before
            costs.append((counts["nccl launches"], counts["nccl communicators"]))
        runs.append(gather_weights(model).tolist())
    assert runs[0] == runs[1]
    if HAS_COUNTERS:
        assert costs[0] == costs[1]
    assert handle.metrics()["bytes"] == 3 * sum(param.numel() for param in model.parameters())  # half of it, in bf16

    model[2][0].bias.requires_grad_(rank % 2 == 0)
    handle.remove()
    pc.attach("dense", model, replicas="trust")
    with pytest.raises(pc.TreeMismatchError, match="leaf '2'"):
        compute_loss(model, make_batch(rank, 0).cuda()).backward()


@pytest.mark.parametrize(("wrapper", "n"), [("fsdp", 2), ("hsdp", 4)])
def test_dense_uses_fsdps_native_reduction_but_keeps_metrics_and_the_consistency_check(wrapper, n):
    run_on_gpus(n, check_plain_mean, nodes=n // 2, environment=EAGER, new=True, wrapper=wrapper)


def check_uploads(rank, n):
    model, optimizer, _ = attach_to_new_model("plain", "low_rank")
    train(model, optimizer, range(2))
    x = make_batch(rank, 2).cuda()
    before = read_counters()
    compute_loss(model, x).backward()
    assert not (read_counters() - before)["pageable bytes to device"]


@needs_standins("counters")
def test_low_rank_makes_no_pageable_host_to_device_copy_in_a_step():
    run_on_gpus(2, check_uploads, environment=EAGER)
