"""Tests ptcollect with common GPU training features, such as GradScaler, checkpoints, autocast and side streams."""

import copy
import inspect

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy

import ptcollect as pc
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins import findings
from tests.cuda.standins.counters import HAS_COUNTERS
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
    train_new_model,
    train_on_cpu,
    wrap_model,
)
from tests.gpu.devices import needs_standins, reuses_ranks

pytestmark = reuses_ranks
DILOCO = "recipes.diloco(2)"


def train_with_scaler(rank, wrapper, pipeline, fused):
    """Return the weights and the scale after training in fp16, with an overflow on rank 1 in step 2."""
    model, scaler = wrap_model(wrapper, build_model()), torch.amp.GradScaler()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, fused=fused)
    handle = pipeline and pc.attach(pipeline, model, optimizer, loss_scale=scaler.get_scale)
    for step in range(6):
        optimizer.zero_grad()
        with torch.autocast("cuda", torch.float16):
            loss = compute_loss(model, make_batch(rank, step).cuda())
        scaler.scale(loss * (torch.inf if (step, rank) == (2, 1) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    return finish_training(model, handle), scaler.get_scale()


def check_scaler(rank, n, wrapper, fused):
    expected, expected_scale = train_with_scaler(rank, "ddp", None, fused)
    assert expected_scale == 2.0**15
    for name in ("dense", "fp16", "int8"):
        weights, scale = train_with_scaler(rank, wrapper, name, fused)
        assert scale == expected_scale, name
        assert measure_error(weights, expected) < max(TOLERANCES[name], 0.005), name


@pytest.mark.parametrize(("wrapper", "fused"), [("ddp", False), ("ddp", True), ("plain", True), ("fsdp", False)])
def test_an_overflow_on_one_rank_is_skipped_as_under_plain_ddp(wrapper, fused):
    run_on_gpus(2, check_scaler, environment=EAGER, wrapper=wrapper, fused=fused)


def check_scaler_with_local_steps(rank, n):
    (weights, scale), (fused_weights, fused_scale) = (train_with_scaler(rank, "ddp", DILOCO, f) for f in (False, True))
    assert scale == fused_scale == 2.0 ** (16 - rank)
    assert measure_error(fused_weights, weights) < 0.005


def test_under_local_steps_only_the_rank_that_overflows_skips():
    run_on_gpus(2, check_scaler_with_local_steps, environment=EAGER)


def check_local_steps(rank, n, pipeline, rounds):
    model, optimizer, handle = attach_to_new_model("plain", pipeline)
    waiting_steps = []
    for step in range(16):
        x = make_batch(rank, step).cuda()
        with findings.capture("host wait") as waits:
            optimizer.zero_grad()
            compute_loss(model, x).backward()
            optimizer.step()
        waiting_steps += [step] * bool(waits)
    assert waiting_steps == rounds
    finish_training(model, handle)


@needs_standins("counts host waits")
@pytest.mark.parametrize(
    ("pipeline", "rounds"),
    [("recipes.diloco(8)", [7, 15]), ("recipes.streaming_diloco(8, fragments=2, delay=0)", [3, 7, 11, 15])],
)
def test_local_sgd_steps_synchronize_with_the_gpu_only_in_outer_steps(pipeline, rounds):
    run_on_gpus(2, check_local_steps, environment=EAGER, pipeline=pipeline, rounds=rounds)


def check_edits(rank, n):
    model, optimizer, handle = attach_to_new_model("plain", "recipes.diloco(4)")
    weight = next(model.parameters())
    for step in range(8):
        x = make_batch(rank, step).cuda()
        with findings.capture("host wait") as waits, torch.no_grad():
            weight.clamp_(-0.9, 0.9)
            with torch.enable_grad():
                compute_loss(model, x).backward()
            optimizer.step()
        if HAS_COUNTERS:
            assert bool(waits) == (step % 4 == 3)
    train(model, optimizer, range(8, 10))
    optimizer.param_groups[0]["lr"] = 0.0
    torch.nn.init.zeros_(weight)
    train(model, optimizer, range(10, 16))
    assert not weight.any()
    finish_training(model, handle)


def test_a_clamp_in_every_step_waits_for_nothing_and_a_reset_stays():
    run_on_gpus(2, check_edits, environment=EAGER)


def save_with_torch(model, handle, path):
    checkpoint = {"model": model.state_dict(), "sync": handle.state_dict()}
    if dist.get_rank() == 0:
        torch.save(checkpoint, path)
    dist.barrier(device_ids=[torch.cuda.current_device()])


def load_with_torch(model, handle, path):
    checkpoint = torch.load(path, map_location="cpu")
    model.load_state_dict(checkpoint["model"])
    handle.load_state_dict(checkpoint["sync"])


def save_with_dcp(model, handle, path):
    dcp.save({"model": model, "sync": handle.state_dict(gather=False)}, checkpoint_id=path)


def load_with_dcp(model, handle, path):
    dcp.load({"model": model}, checkpoint_id=path)
    dcp.load({"sync": handle}, checkpoint_id=path)


def check_resume(rank, n, wrapper, pipelines, save, load, folder):
    for index, pipeline in enumerate(pipelines):
        path = folder / str(index)
        model, optimizer, handle = attach_to_new_model(wrapper, pipeline)
        train(model, optimizer, range(3))
        save(model, handle, path)
        train(model, optimizer, range(3, 6))
        expected = finish_training(model, handle)

        model, optimizer, handle = attach_to_new_model(wrapper, pipeline)
        load(model, handle, path)
        train(model, optimizer, range(3, 6))
        assert torch.equal(finish_training(model, handle), expected), pipeline


@pytest.mark.parametrize(
    ("wrapper", "pipelines", "save", "load"),
    [
        ("ddp", ["int8", "low_rank", DILOCO], save_with_torch, load_with_torch),
        ("ddp", ["int8", "low_rank", DILOCO], save_with_dcp, load_with_dcp),
        ("fsdp", ["int8"], save_with_dcp, load_with_dcp),
    ],
    ids=["torch.save", "dcp", "dcp with fsdp"],
)
def test_a_resumed_run_is_bitwise_identical(wrapper, pipelines, save, load, tmp_path):
    arguments = {"wrapper": wrapper, "pipelines": pipelines, "save": save, "load": load, "folder": tmp_path}
    run_on_gpus(2, check_resume, environment=EAGER, **arguments)


def check_deterministic_mode(rank, n):
    names = "dense", "int8", "int4", "topk", "randk", "sign", "low_rank"
    for pipeline in (*names, "recipes.demo()", "recipes.sparse_loco(2)"):
        torch.use_deterministic_algorithms(False)
        expected = train_new_model("ddp", pipeline, 2)
        torch.use_deterministic_algorithms(True)
        assert torch.equal(train_new_model("ddp", pipeline, 2), expected), pipeline


def test_deterministic_algorithms_are_available_and_change_nothing():
    environment = EAGER | {"CUBLAS_WORKSPACE_CONFIG": ":4096:8"}  # older releases of torch demand it in this mode
    run_on_gpus(2, check_deterministic_mode, environment=environment, new=True)


def check_default_device(rank, n, wrapper, pipelines):
    for pipeline in pipelines:
        expected = train_new_model(wrapper, pipeline)
        model = wrap_model(wrapper, build_model())
        with torch.device("cuda"):
            optimizer = build_sgd(model)
            handle = pc.attach(pipeline, model, optimizer)
            train(model, optimizer, range(STEPS))
            handle.load_state_dict(handle.state_dict())
        assert torch.equal(finish_training(model, handle), expected), pipeline


@pytest.mark.parametrize("wrapper", ["ddp", "plain", "fsdp"])
def test_cuda_as_the_default_device_changes_nothing(wrapper):
    pipelines = ["int8"] if wrapper == "fsdp" else ["int8", "low_rank", "randk", DILOCO]
    run_on_gpus(2, check_default_device, environment=EAGER, wrapper=wrapper, pipelines=pipelines)


def check_autocast(rank, n):
    for pipeline in (DILOCO, "recipes.muloco(2)"):
        expected = train_new_model("plain", pipeline)
        model, optimizer, handle = attach_to_new_model("plain", pipeline)
        for step in range(STEPS):
            optimizer.zero_grad()
            compute_loss(model, make_batch(rank, step).cuda()).backward()
            with torch.autocast("cuda", torch.bfloat16):
                optimizer.step()
        assert torch.equal(finish_training(model, handle), expected), pipeline

    tree, low_rank = {"w": make_batch(rank, 0).cuda()}, pc.parse("low_rank")
    expected, _ = low_rank.update(tree, low_rank.init(tree))
    with torch.autocast("cuda", torch.bfloat16):
        result, _ = low_rank.update(tree, low_rank.init(tree))
    assert torch.equal(result["w"], expected["w"])


def test_a_pipeline_ignores_autocast():
    run_on_gpus(2, check_autocast, environment=EAGER)


def check_late_move(rank, n):
    for pipeline in ("dense", "int8", DILOCO):
        expected = train_new_model("plain", pipeline)
        model = build_model()
        optimizer = build_sgd(model)
        handle = pc.attach(pipeline, model, optimizer)
        train(model.cuda(), optimizer, range(STEPS))
        copy.deepcopy(model).cpu()
        assert torch.equal(finish_training(model, handle), expected), pipeline


def test_a_model_can_move_to_the_gpu_after_attach():
    run_on_gpus(2, check_late_move, environment=EAGER)


def check_fsdp_policy(rank, n, policy, rounding):
    expected = train_on_cpu(n, STEPS)
    for name in ("dense", "int8"):
        model = wrap_model("fsdp", build_model(), **policy)
        optimizer = build_sgd(model)
        handle = pc.attach(name, model, optimizer)
        train(model, optimizer, range(STEPS))
        assert measure_error(finish_training(model, handle), expected) < TOLERANCES[name] + rounding, name


@pytest.mark.parametrize(
    ("policy", "rounding"),
    [
        ({"offload_policy": CPUOffloadPolicy()}, 0),
        ({"mp_policy": MixedPrecisionPolicy(torch.bfloat16, torch.float32)}, 0.02),
    ],
    ids=["offload", "mixed precision"],
)
def test_fsdp_offload_and_mixed_precision_match_the_float64_reference(policy, rounding):
    run_on_gpus(2, check_fsdp_policy, environment=EAGER, policy=policy, rounding=rounding)


def check_other_stream(rank, n, wrapper):
    if hasattr(torch.autograd.graph, "set_warn_on_accumulate_grad_stream_mismatch"):
        torch.autograd.graph.set_warn_on_accumulate_grad_stream_mismatch(False)  # plain DDP warns too
    expected = train_new_model(wrapper, "int8")
    stream = torch.cuda.Stream()
    model, optimizer, handle = attach_to_new_model(wrapper, "int8")
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        train(model, optimizer, range(STEPS))
        assert torch.equal(finish_training(model, handle), expected)
    torch.cuda.synchronize()


@pytest.mark.parametrize("wrapper", ["ddp", "plain", "fsdp"])
def test_training_in_another_stream_than_attach_changes_nothing(wrapper):
    run_on_gpus(2, check_other_stream, environment=EAGER, wrapper=wrapper)


def record_stream_unobserved(tensor, stream):
    with torch._C._DisableTorchDispatch():
        torch._C.TensorBase.record_stream(tensor, stream)


def check_sanitizer(rank, n, wrapper):
    from torch.cuda import _sanitizer

    if "record_stream" not in inspect.getsource(_sanitizer):  # older releases mistake it for a write
        torch.Tensor.record_stream = record_stream_unobserved
    expected = train_on_cpu(n, 3)
    _sanitizer.enable_cuda_sanitizer()
    for name in ("dense", "int8"):
        assert measure_error(train_new_model(wrapper, name, 3), expected) < TOLERANCES[name], name


@pytest.mark.parametrize("wrapper", ["ddp", "plain", "fsdp"])
def test_torchs_stream_sanitizer_finds_nothing(wrapper):
    run_on_gpus(2, check_sanitizer, environment=EAGER, new=True, wrapper=wrapper)
