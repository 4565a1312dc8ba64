"""Tests GPU training under each wrapper and pipeline: the weights, and the host syncs that docs/gpu.md documents."""

import pytest
import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_wrapper

import ptcollect as pc
from ptcollect.kernels import self_check
from tests.adapters.replicas import build_diloco
from tests.adapters.test_ddp_callers import wrap
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins import findings
from tests.cuda.standins.counters import HAS_COUNTERS, count_overlapping_launches, read_counters
from tests.cuda.training import (
    STEPS,
    TOLERANCES,
    attach_to_new_model,
    build_model,
    build_sgd,
    compute_loss,
    finish_training,
    make_batch,
    measure_error,
    train,
    train_diloco_on_cpu,
    train_new_model,
    train_on_cpu,
    train_over_gloo,
    wrap_model,
)
from tests.gpu.devices import needs_standins, reuses_ranks

pytestmark = reuses_ranks


def check_short_names(rank, n, adapter):
    expected = train_on_cpu(n, STEPS)
    for name, tolerance in TOLERANCES.items():
        assert measure_error(train_new_model(adapter, name), expected) < tolerance, name


@pytest.mark.parametrize(
    ("adapter", "n", "nodes"),
    [
        *((adapter, 2, 1) for adapter in ("ddp", "hook", "plain", "fsdp")),
        *((adapter, 4, 2) for adapter in ("ddp", "fsdp", "hsdp")),
    ],
)
def test_preset_pipelines_match_the_float64_reference(adapter, n, nodes):
    run_on_gpus(n, check_short_names, nodes=nodes, environment=EAGER, adapter=adapter)


def check_triton(rank, n, adapter, name):
    assert measure_error(train_new_model(adapter, name), train_on_cpu(n, STEPS)) < TOLERANCES[name]
    assert any(self_check.verdicts.values()), "no Triton kernel has passed its check"
    if HAS_COUNTERS:
        assert read_counters()["modules"], "no Triton kernel was loaded"


@pytest.mark.parametrize(
    ("adapter", "name", "n", "nodes"),
    [
        ("ddp", "int8", 2, 1),
        ("ddp", "bf16", 2, 1),
        ("fsdp", "int8", 2, 1),
        ("ddp", "int8", 4, 2),
        ("hsdp", "sqrt8", 4, 2),
        ("ddp", "sqrt4", 3, 1),
        ("fsdp", "sqrt4", 2, 1),
        ("ddp", "sqrt5", 4, 2),
        ("fsdp", "sqrt5", 2, 1),
        ("hsdp", "sqrt5", 4, 2),
    ],
)
def test_training_with_triton_kernels_matches_the_float64_reference(adapter, name, n, nodes):
    run_on_gpus(n, check_triton, nodes=nodes, environment={"PTCOLLECT_KERNELS": "1"}, adapter=adapter, name=name)


def check_against_gloo(rank, n, pipeline):
    expected = train_over_gloo(pipeline, 6)
    for adapter in ("ddp", "plain"):
        assert measure_error(train_new_model(adapter, pipeline, 6), expected) < 1e-4, adapter


@pytest.mark.parametrize(
    "pipeline",
    [
        "low_rank",
        "chain(error_feedback(), compress(topk(0.1)), all_gather_avg())",
        "chain(error_feedback(), compress(sign()), all_gather_avg())",
        "recipes.streaming_diloco(4, fragments=2, delay=1)",
        "recipes.choco()",
        "recipes.noloco(3)",
    ],
)
def test_low_rank_sparse_and_local_step_pipelines_match_cpu_training(pipeline):
    run_on_gpus(2, check_against_gloo, environment=EAGER, pipeline=pipeline)


def check_diloco(rank, n, adapter, replicas, options):
    weights = train_new_model(adapter, build_diloco(2), **options)
    assert measure_error(weights, train_diloco_on_cpu(replicas, STEPS)) < 1e-5


@pytest.mark.parametrize(
    ("adapter", "replicas", "options"),
    [
        ("ddp", [[0], [1]], {}),
        ("plain", [[0], [1]], {"offload": True}),
        ("ddp", [[0, 1], [2, 3]], {"group": "nodes"}),
        ("hsdp", [[0, 1], [2, 3]], {}),
    ],
    ids=["ddp", "offload", "nodes", "hsdp"],
)
def test_diloco_matches_the_float64_reference(adapter, replicas, options):
    n = sum(map(len, replicas))
    run_on_gpus(n, check_diloco, nodes=n // 2, environment=EAGER, adapter=adapter, replicas=replicas, options=options)


def check_host_waits(rank, n, adapter):
    for name, expected_waits in {"dense": 0, "bf16": 0, "sqrt8": 0, "sqrt5": 0, "sqrt4": 0, "int8": 1}.items():
        model, optimizer, handle = attach_to_new_model(adapter, name)
        train(model, optimizer, range(11))  # DDP waits for its timers in the first ten
        x = make_batch(rank, 11).cuda()
        with findings.capture("host wait") as waits:
            optimizer.zero_grad()
            compute_loss(model, x).backward()
            optimizer.step()
        assert len(waits) == expected_waits, (name, *map(str, waits))
        finish_training(model, handle)


@needs_standins("counts host waits")
@pytest.mark.parametrize("adapter", ["ddp", "hook", "plain", "fsdp"])
def test_stateful_pipelines_cause_one_host_sync_per_step_and_stateless_ones_none(adapter):
    run_on_gpus(2, check_host_waits, environment=EAGER, adapter=adapter)


def check_overlap(rank, n):
    model = wrap_model("ddp", build_model(), bucket_cap_mb=0.001)
    optimizer = build_sgd(model)
    pc.attach(pc.chain(pc.bucketize("1KiB"), pc.average()), model, optimizer)
    launches = []

    def watch_gradient(layer, x, y):
        y.register_hook(lambda _: launches.append(count_overlapping_launches()))

    model.module[0].register_forward_hook(watch_gradient)
    train(model, optimizer, range(3))
    assert launches[-1] >= 2, "the buckets of the later layers did not overlap with the first layer's backward"


@needs_standins("counters")
def test_buckets_are_sent_while_backward_continues():
    run_on_gpus(2, check_overlap, environment=EAGER)


def check_wrapped_hooks(rank, n, name, has_module):
    expected = train_on_cpu(n, STEPS)
    for how in ("wait", "then, wait", "previous", "then", *([] if has_module else ["wait_all", "second"])):
        model = wrap_model("ddp", build_model(), bucket_cap_mb=1e-3)
        model.register_comm_hook(None, wrap(pc.as_ddp_hook(name, model if has_module else None), how))
        train(model, build_sgd(model), range(STEPS))
        assert measure_error(finish_training(model, None), expected) < TOLERANCES[name], how


@pytest.mark.parametrize(("name", "has_module"), [("int8", True), ("dense", True), ("dense", False), ("bf16", False)])
def test_a_wrapper_around_the_ddp_hook_may_wait_on_its_future(name, has_module):
    run_on_gpus(2, check_wrapped_hooks, environment=EAGER, name=name, has_module=has_module)


def check_overlap_under_a_wrapper(rank, n):
    model, launches = wrap_model("ddp", build_model(), bucket_cap_mb=1e-3), []
    model.register_comm_hook(None, fp16_compress_wrapper(pc.as_ddp_hook("dense")))

    def watch_gradient(layer, x, y):
        y.register_hook(lambda _: launches.append(count_overlapping_launches()))

    if HAS_COUNTERS:
        model.module[0].register_forward_hook(watch_gradient)
    train(model, build_sgd(model), range(STEPS))
    if HAS_COUNTERS:
        assert launches[-1] >= 1, "backward waited for the buckets of the later layers"
    assert measure_error(finish_training(model, None), train_on_cpu(n, STEPS)) < TOLERANCES["bf16"]


def test_backward_overlaps_communication_under_fp16_compress_wrapper():
    run_on_gpus(2, check_overlap_under_a_wrapper, environment=EAGER)


def check_step_without_samples(rank, n, adapter):
    tokens = [1]
    model, optimizer, handle = attach_to_new_model(adapter, "int8", weight=lambda: tokens[-1])
    train(model, optimizer, range(2))
    tokens.append(0)
    optimizer.zero_grad()
    (compute_loss(model, make_batch(rank, 0).cuda()) * torch.nan).backward()
    optimizer.step()
    tokens.append(1)
    train(model, optimizer, range(2, STEPS))
    assert finish_training(model, handle).equal(train_new_model(adapter, "int8", weight=lambda: 1))


@pytest.mark.parametrize(("adapter", "n"), [("ddp", 2), ("fsdp", 2), ("hsdp", 4)])
def test_a_step_without_samples_changes_nothing(adapter, n):
    run_on_gpus(n, check_step_without_samples, environment=EAGER, adapter=adapter)
