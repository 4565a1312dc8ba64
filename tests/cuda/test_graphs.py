"""Tests that a step in a CUDA graph either equals the eager step or raises a PipelineError with the fix."""

import copy
import warnings
from functools import partial
from unittest import mock

import pytest
import torch

import ptcollect as pc
from ptcollect import codecs
from ptcollect.adapters.checks.drift import DriftCheck
from ptcollect.codecs import Hop, Row
from ptcollect.engine.distributed.transports.nccl import release_cached_memory
from ptcollect.kernels import captured_tables
from ptcollect.kernels.address_tables import upload_table
from ptcollect.transforms import bucketize as bucket_plan
from tests.cuda.graphs import WARMUP_STEPS, capture_graph, train_with_graph
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins import findings
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.cuda.training import (
    assert_replicas_equal,
    attach_to_new_model,
    build_gloo_group,
    build_model,
    build_sgd,
    compute_loss,
    gather_weights,
    make_batch,
)
from tests.gpu.devices import reuses_ranks
from tests.gpu.test_average import use_kernels
from tests.support.hops import KEY

FIX = "CUDA graph.*make_graphed_callables"
README_CHAIN = 'chain(bucketize(), shard(), compress("sqrt8"), all_to_all_avg())'


def check_training(rank, n, wrapper, pipeline, captured, is_weighted):
    options = {"weight": lambda: 1 + 2 * rank} if is_weighted else {}
    expected = train_with_graph(wrapper, pipeline, "nothing", **options)
    weights = train_with_graph(wrapper, pipeline, captured, **options)
    assert torch.equal(weights, expected)
    if HAS_COUNTERS:
        assert read_counters()["graph launches"] >= 3


@reuses_ranks
@pytest.mark.parametrize(
    ("wrapper", "pipeline", "captured", "is_weighted"),
    [
        ("ddp", "dense", "step", False),
        ("plain", "dense", "step", False),
        ("plain", "dense", "callable", True),
        ("ddp", "recipes.diloco(2)", "backward", False),
        ("ddp", "recipes.diloco(2)", "callable", True),
        ("ddp", "sqrt8", "callable", False),
        ("plain", "recipes.diloco(2)", "compiled", False),
    ],
)
def test_training_with_replays_equals_eager_training(wrapper, pipeline, captured, is_weighted):
    case = {"wrapper": wrapper, "pipeline": pipeline, "captured": captured, "is_weighted": is_weighted}
    run_on_gpus(2, check_training, environment=EAGER, **case)


def check_refused_training(rank, n, wrapper, pipeline, captured, message):
    options = {"weight": lambda: 1 + 2 * rank} if message.startswith("weight") else {}
    if pipeline == "scheduled":
        pipeline = pc.chain(pc.all_reduce(), pc.scale(lambda step: 1 / (1 + step)))
    warnings.filterwarnings("ignore", ".*local steps? that the ranks have not averaged")
    with pytest.raises(pc.PipelineError, match=message):
        train_with_graph(wrapper, pipeline, captured, **options)


@pytest.mark.parametrize(
    ("wrapper", "pipeline", "captured", "message"),
    [
        ("ddp", "recipes.diloco(23)", "step", r"CUDA graph.*call optimizer.step\(\) after each replay"),
        ("ddp", "chain(error_feedback(), compress('int8'), ring_reduce())", "backward", "not update its state"),
        ("plain", "scheduled", "step", "not update its state or its step count"),
        ("ddp", "dense", "step", f"weight .*{FIX}"),
        ("plain", "dense", "step", f"weight .*{FIX}"),
        ("ddp", "recipes.diloco(2)", "backward", f"weight .*{FIX}"),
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
    assert_capture_raises(partial(mean, weight=lambda: 1), f"weight .*{FIX}")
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


def check_halves(rank, n):
    leaves = [torch.zeros(rows, 4, device="cuda") for rows in (5, 8)]
    call = partial(pc.chain(pc.bucketize(), pc.reduce_scatter(), pc.gather_shards()), leaves)
    call()
    graph, means = capture_graph(call)
    for leaf in leaves:
        leaf.fill_(1 + 2 * rank)
    graph.replay()
    assert [mean.unique().tolist() for mean in means] == [[2], [2]]


def test_both_halves_of_a_mean_can_be_captured():
    run_on_gpus(2, check_halves, environment=EAGER)


def build_step(program, pipeline, x):
    """Return a new model, and a function that trains it on `x` for one step."""
    if program == "call":
        model, pipeline = build_model().cuda(), pc.parse(pipeline)
        optimizer = build_sgd(model)
    else:
        model, optimizer, _ = attach_to_new_model(program, pc.parse(pipeline))

    def run_step():
        optimizer.zero_grad()
        compute_loss(model, x).backward()
        if program == "call":
            params = dict(model.named_parameters())
            grads = pipeline({name: param.grad for name, param in params.items()}, missing="zeros")
            for name, param in params.items():
                param.grad = grads[name]
        optimizer.step()

    return model, run_step


def count_work(function):
    """Call `function`, and return by how much it has raised the counters, or None without counters."""
    if not HAS_COUNTERS:
        function()
        return None
    upload_table.cache_clear()  # so that an eager step uploads all its tables, as a capture does
    before = read_counters()
    function()
    return read_counters() - before


def check_whole_step(rank, program, pipeline):
    """Compare replays with eager steps, and return the bytes of address tables that a replay uploads."""
    x = make_batch(rank, 0).cuda()
    model, run_step = build_step(program, pipeline, x)
    with use_kernels(fused=False):  # Triton's interpreter is slow
        for _ in range(WARMUP_STEPS - 1 if program in ("hook", "ddp") else 1):
            run_step()
    run_step()
    start = copy.deepcopy(model.state_dict())
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
        captured = count_work(run_step)

    def train(take_step):
        model.load_state_dict(start)
        for step in (1, 2):
            x.copy_(make_batch(rank, step))
            work = count_work(take_step)
        return gather_weights(model), work

    expected, eager = train(run_step)  # these steps must not free or overwrite what the replays read
    torch.cuda.empty_cache()
    weights, _ = train(graph.replay)
    assert torch.equal(weights, expected)
    assert_replicas_equal(weights)
    if not HAS_COUNTERS:
        return None
    # The capture uploads the same tables as an eager step, with one copy each, but from pinned memory.
    assert captured["pinned bytes to device"] == eager["pageable bytes to device"]
    for name in ("launches", "copies", "nccl launches"):
        assert captured[name] == eager[name], name
    for name in ("pageable bytes to device", "pinned bytes", "host waits"):
        assert captured[name] == 0, name
    assert eager["pinned bytes"] == 0
    return captured["pinned bytes to device"]


@mock.patch.object(bucket_plan, "_LAUNCH_BYTES", 4096)  # so that a small model has several buckets
def check_whole_steps(rank, n, programs, pipeline):
    text = README_CHAIN if pipeline == "readme" else pipeline
    with torch.cuda.stream(torch.cuda.Stream()):
        uploads = [check_whole_step(rank, program, text) for program in programs.split()]
    is_flattened = pipeline == "readme" and n > 2  # between nodes, `shard` encodes one tensor, which needs no table
    if HAS_COUNTERS:
        assert any(uploads) or is_flattened


@reuses_ranks
@pytest.mark.parametrize("programs", ["call hook", "plain ddp"])
@pytest.mark.parametrize("pipeline", ["sqrt8", "sqrt5", "sqrt4", "readme"])
@pytest.mark.parametrize("nodes", [1, 2])
def test_replays_of_a_compressed_step_equal_eager_steps_and_launch_as_much(nodes, pipeline, programs):
    run_on_gpus(2 * nodes, check_whole_steps, nodes=nodes, programs=programs, pipeline=pipeline)


def encode_in_two_parts(x, cut=4):
    return codecs.bf16().hop(Hop(Row.over(x[:cut], x[cut:].clone())), KEY)


@mock.patch.object(captured_tables, "BLOCK_ENTRIES", 12)  # two tables of two tensors
def check_address_tables(rank, n):
    x = torch.zeros(16, device="cuda")
    with pytest.raises(pc.PipelineError, match=r"first use .*run an eager step"):
        capture_graph(lambda: encode_in_two_parts(x * 2))
    with torch.inference_mode():
        encode_in_two_parts(x)
    graphs = [capture_graph(partial(encode_in_two_parts, x, cut)) for cut in (4, 8)]
    with pytest.raises(pc.PipelineError, match=r"used up; run an eager step"):
        capture_graph(partial(encode_in_two_parts, x))
    encode_in_two_parts(x)
    graphs.append(capture_graph(partial(encode_in_two_parts, x, 12)))
    x.copy_(torch.arange(16.0))
    for graph, packet in graphs:
        graph.replay()
        assert torch.equal(packet.view(torch.bfloat16), x.bfloat16())


def test_each_graph_keeps_its_address_tables_in_memory_that_an_eager_step_has_reserved():
    run_on_gpus(1, check_address_tables)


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
