"""Tests that a step in a CUDA graph either equals the eager step or raises a PipelineError with the fix."""

import warnings
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch

import ptcollect as pc
from ptcollect import codecs
from ptcollect.adapters.watch.drift import DriftCheck
from ptcollect.codecs import Hop, Row
from ptcollect.interpreters.runtime.transports.nccl_failures import release_cached_memory
from tests.cuda.graphs import capture_graph, train_with_graph
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins import findings
from tests.cuda.standins.counters import read_counters
from tests.cuda.training import build_gloo_group
from tests.support.hops import KEY

FIX = "CUDA graph.*make_graphed_callables"


def check_training(rank, n, wrapper, pipeline, captured, is_weighted):
    options = {"weight": lambda: 1 + 2 * rank} if is_weighted else {}
    expected = train_with_graph(wrapper, pipeline, "nothing", **options)
    with pytest.warns(RuntimeWarning, match="not called again when a CUDA graph") if is_weighted else nullcontext():
        weights = train_with_graph(wrapper, pipeline, captured, **options)
    assert torch.equal(weights, expected)
    assert read_counters()["graph launches"] >= 3


@pytest.mark.parametrize(
    ("wrapper", "pipeline", "captured", "is_weighted"),
    [
        ("ddp", "dense", "step", False),
        ("ddp", "dense", "step", True),
        ("plain", "dense", "step", True),
        ("ddp", "recipes.diloco(2)", "backward", False),
        ("ddp", "recipes.diloco(2)", "backward", True),
        ("ddp", "sqrt8", "callable", False),
        ("plain", "recipes.diloco(2)", "compiled", False),
    ],
)
def test_training_with_replays_equals_eager_training(wrapper, pipeline, captured, is_weighted):
    case = {"wrapper": wrapper, "pipeline": pipeline, "captured": captured, "is_weighted": is_weighted}
    run_on_gpus(2, check_training, environment=EAGER, **case)


def check_refused_training(rank, n, wrapper, pipeline, captured, message):
    if pipeline == "scheduled":
        pipeline = pc.chain(pc.all_reduce(), pc.scale(lambda step: 1 / (1 + step)))
    warnings.filterwarnings("ignore", ".*local steps that the ranks have not averaged")
    with pytest.raises(pc.PipelineError, match=message):
        train_with_graph(wrapper, pipeline, captured)


@pytest.mark.parametrize(
    ("wrapper", "pipeline", "captured", "message"),
    [
        ("ddp", "recipes.diloco(23)", "step", r"CUDA graph.*call optimizer.step\(\) after each replay"),
        ("ddp", "chain(error_feedback(), compress('int8'), ring_reduce())", "backward", "not update its state"),
        ("plain", "scheduled", "step", "not update its state or its step count"),
    ],
)
def test_a_capture_whose_replays_would_skip_work_raises(wrapper, pipeline, captured, message):
    case = {"wrapper": wrapper, "pipeline": pipeline, "captured": captured, "message": message}
    run_on_gpus(2, check_refused_training, environment=EAGER, **case)


def assert_capture_raises(call, message):
    """Check that `call` works eagerly, and raises during a capture."""
    x = torch.ones(8, device="cuda")
    call(x)
    with pytest.raises(pc.PipelineError, match=message):
        capture_graph(lambda: call(x * 2))


def check_device_reads(rank, n):
    mean, count, scaler = pc.all_reduce(), torch.ones((), device="cuda"), torch.amp.GradScaler()
    scaler.scale(count)
    assert_capture_raises(partial(mean, weight=count), f"weight .*{FIX}")
    assert_capture_raises(partial(mean, weight=lambda: count), f"weight .*{FIX}")
    assert_capture_raises(partial(pc.compress("fp16")(mean), loss_scale=scaler), f"loss_scale .*{FIX}")
    if torch.__version__ >= "2.16":  # where torch rejects the copy itself, before CUDA invalidates the capture
        assert_capture_raises(partial(mean, group=build_gloo_group()), FIX)
        findings.ignore("early abort")  # the call fails after a captured launch
        assert_capture_raises(pc.capped_avg(), FIX)


def test_a_captured_call_that_reads_the_device_raises():
    run_on_gpus(2, check_device_reads, environment=EAGER)


def check_call(rank, n, codec, is_weighted):
    x = torch.zeros(1024, device="cuda")
    pipeline = pc.compress(codec)(pc.ring_reduce()) if codec else pc.all_reduce()
    call = partial(pipeline, x, weight=1 + 2 * rank if is_weighted else None)
    call()
    graph, mean = capture_graph(call)
    x.copy_(torch.linspace(rank, 3, 1024))
    graph.replay()
    assert torch.equal(mean, call())


@pytest.mark.parametrize(("codec", "is_weighted"), [(None, True), ("sqrt8", False)], ids=["weighted", "triton"])
def test_replaying_a_stateless_call_on_one_tensor_equals_calling_it(codec, is_weighted):
    run_on_gpus(2, check_call, codec=codec, is_weighted=is_weighted)


def check_address_table(rank, n):
    def encode(x):
        return codecs.bf16().hop(Hop(Row.over(x[:4], x[4:].clone())), KEY)

    assert_capture_raises(encode, FIX)


def test_a_captured_kernel_that_needs_an_address_table_raises():
    run_on_gpus(1, check_address_table)


def check_cache(rank, n):
    x = torch.ones(1, device="cuda")

    def release():
        with mock.patch.object(torch.cuda, "empty_cache") as empty_cache:
            release_cached_memory(x.add_(1).device)
        return empty_cache.call_count

    assert (release(), capture_graph(release)[1]) == (1, 0)


def test_connecting_during_a_capture_keeps_the_cache():
    run_on_gpus(1, check_cache)


def check_drift(rank, n):
    params, mean = {"w": torch.ones(4, device="cuda")}, pc.all_reduce()
    eager, captured = DriftCheck(), DriftCheck()
    for drift in (eager, captured):
        for _ in range(7):
            drift.count_step()
            drift.make_probe(mean, params, None)
        drift.count_step()

    def make_probe():
        params["w"].add_(1)
        return captured.make_probe(mean, params, None)

    assert eager.make_probe(mean, params, None) is not None
    assert capture_graph(make_probe)[1] is None


def test_a_captured_step_does_not_compare_the_replicas():
    run_on_gpus(2, check_drift, environment=EAGER)
