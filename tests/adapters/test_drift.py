"""Tests of each adapter's warnings about diverging replicas and about trained parameters outside the model."""

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.adapters.checks.drift import DriftCheck
from tests.adapters import layouts
from tests.adapters.replicas import MEAN, build_model, build_sgd, compute_loss, take_step, train
from tests.support.ranks import on_ranks


def train_with_drift(model, rank, after_backward=lambda: None, steps=40):
    """Train with rank 1 changing its weights after step 10, and return the warning messages."""
    optimizer = build_sgd(model)
    with layouts.record_warnings() as texts:
        for step in range(steps):
            model.zero_grad()
            compute_loss(model, step, rank).backward()
            after_backward()
            optimizer.step()
            if (step, rank) == (10, 1):
                for param in model.parameters():
                    param.detach().mul_(0.5)
    return texts


def assert_named_once(texts, name="'0.bias'"):
    assert len(texts) == 1, texts
    assert f"after 17 steps with equal gradients, the replicas differ: {name}" in texts[0]


@on_ranks(2, 3, layout=("plain", "ddp", "ddp_unused", "replicate"), check=("every_step", "first"))
def test_replica_drift_warns_once_under_attach(rank, n, layout, check):
    model = layouts.build(layout)
    pc.attach("int8", model, check=check)
    assert_named_once(train_with_drift(model, rank))


@on_ranks(4, layout=("hsdp", "hsdp_shards", "nodes", "fsdp_in_part"), pipeline=("dense", "int8"))
def test_replica_drift_on_two_nodes_warns_on_the_affected_ranks(rank, n, layout, pipeline):
    model = layouts.build(layout)
    layouts.attach(layout, pipeline, model)
    texts = train_with_drift(model, rank)
    if layout == "fsdp_in_part":
        assert_named_once(texts, "'4.bias'")
    elif rank % 2:  # rank 3 holds what rank 1 does
        assert_named_once(texts)
    else:
        assert not texts


@on_ranks(2, kind=("named", "buckets", "sync_grads"))
def test_replica_drift_warns_once_under_as_ddp_hook_and_sync_grads(rank, n, kind):
    model = layouts.build("plain" if kind == "sync_grads" else "ddp")
    if kind == "sync_grads":
        assert_named_once(train_with_drift(model, rank, lambda: pc.sync_grads(MEAN, model)))
    else:
        model.register_comm_hook(None, pc.as_ddp_hook(MEAN, model if kind == "named" else None))
        assert_named_once(train_with_drift(model, rank), "'0.bias'" if kind == "named" else "'0.0'")


@on_ranks(2, option=({"check": "off"}, {"replicas": "trust"}), layout=("plain", "ddp"))
def test_drift_check_can_be_disabled(rank, n, option, layout):
    model = layouts.build(layout)
    pc.attach(MEAN, model, **option)
    assert not train_with_drift(model, rank, steps=20)


@on_ranks(2, 3, layout=("plain", "ddp"))
def test_drift_check_sends_no_extra_bytes(rank, n, layout):
    model = layouts.build(layout)
    optimizer, counts = build_sgd(model), {}
    pc.attach(MEAN, model)
    for step in range(1, 19):
        with pc.traffic() as sent:
            take_step(model, optimizer, step, rank)
        counts[step] = sent.bytes, sent.agreement_bytes
    assert counts[17] == counts[18]


@on_ranks(2, check=("every_step", "first"))
def test_drift_check_skips_ranks_that_finished_early_under_ddp_join(rank, n, check):
    model = layouts.build("ddp")
    handle = pc.attach(MEAN, model, check=check)
    with model.join():
        train(model, build_sgd(model), range(3 + 8 * rank))
    assert handle.metrics()["bytes"] > 0


def test_drift_check_interval_grows_up_to_a_limit():
    check, due = DriftCheck(), []
    for step in range(1, 700):
        check.count_step()
        due += [step] * check.is_due
    assert due[1::2] == [step + 1 for step in due[::2]] == [8, 17, 36, 75, 154, 281, 408, 535, 662]


def train_with_temperature(model, optimizer, temperature, rank, after_backward=lambda: None):
    with layouts.record_warnings() as texts:
        for step in range(3):
            optimizer.zero_grad()
            (compute_loss(model, step, rank) * temperature(torch.ones(1))).backward()
            after_backward()
            optimizer.step()
    return texts


@on_ranks(2, by=("ddp", "attach", "sync_grads", "frozen"))
def test_parameter_outside_the_model_does_not_warn_if_frozen_or_synchronized_separately(rank, n, by):
    model = build_model()
    temperature = nn.Linear(1, 1, bias=False).requires_grad_(by != "frozen")
    optimizer = build_sgd(nn.ModuleList([model, temperature]))
    pc.attach(MEAN, model, optimizer)
    if by == "attach":
        pc.attach(MEAN, temperature, optimizer)
    called = DistributedDataParallel(temperature) if by == "ddp" else temperature
    texts = train_with_temperature(
        model, optimizer, called, rank, lambda: by != "sync_grads" or pc.sync_grads(MEAN, called)
    )
    assert not texts


@on_ranks(2, layout=("plain", "ddp"))
def test_temporary_per_rank_weight_perturbation_is_not_reported_as_drift(rank, n, layout):
    model = layouts.build(layout)
    optimizer, handle = build_sgd(model), pc.attach(MEAN, model)
    for step in range(10):
        weights = [param.detach().clone() for param in model.parameters()]
        for param in model.parameters():
            param.data += 0.01 * rank
        model.zero_grad()
        compute_loss(model, step, rank).backward()
        for param, weight in zip(model.parameters(), weights, strict=True):
            param.data.copy_(weight)
        optimizer.step()
    assert handle.metrics()["bytes"] > 0


@on_ranks(4, layout=("hsdp", "plain"))
def test_replicas_that_differ_at_the_first_step_raise_with_adapter_specific_advice(rank, n, layout):
    model = layouts.build(layout)
    if layout == "hsdp":
        pc.attach(pc.chain(pc.momentum(0.5), MEAN), model)
    with torch.no_grad():
        model[0].bias += rank // 2

    def run():
        compute_loss(model, 0, rank).backward()
        pc.sync_grads(MEAN, model)

    with pytest.raises(pc.TreeMismatchError, match=r"replicas differ: '0\.bias'") as caught:
        run()
    assert ("call sync_grads before optimizer.step()" in str(caught.value)) == (layout == "plain")
