"""Tests GPU memory use, as torch's caching allocator reports it, in units of the unsharded float32 gradient."""

import functools
import gc
import math

import pytest
import torch
from torch import nn

import ptcollect as pc
from ptcollect.codecs.selection import select_largest
from ptcollect.codecs.stacks import fit_codec
from tests.cuda.peak_memory import (
    WITHOUT_LARGE_VALUES,
    build_equal_layers,
    build_gpt2_shapes,
    finish_step,
    measure_peaks,
)
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins import findings
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.cuda.training import build_sgd, wrap_model
from tests.gpu.devices import needs_standins

KEY = pc.codecs.Key(0, "w", 0, 0)


def test_error_feedback_under_fsdp_adds_two_residuals_and_no_unsharded_gradients():
    stock, int8 = (max(measure_peaks(build_equal_layers, "fsdp", name, steps=2)) for name in (None, "int8"))
    assert int8 - stock <= 2.15


@needs_standins("tensors of gigabytes without values")
def test_error_feedback_under_multi_node_ddp_adds_two_residual_shards_to_peak_memory():
    def measure(name):
        return max(measure_peaks(build_many_layers, "ddp", name, n=4, nodes=2))

    assert measure("int8") - measure(None) <= 2 * 0.5 + 0.3  # the rest is the buckets in flight


@needs_standins("tensors of gigabytes without values")
def test_error_feedback_under_ddp_on_one_node_adds_one_residual_and_the_encoded_results():
    stock, int8 = (max(measure_peaks(build_many_layers, "ddp", name)) for name in (None, "int8"))
    assert int8 - stock <= 1 + 0.25 + 0.1


def build_many_layers():
    return nn.Sequential(*(nn.Linear(4096, 4096, bias=False) for _ in range(40)))


def build_embedding_and_layers():
    return nn.Sequential(nn.Linear(32000, 2048, bias=False), *(nn.Linear(2048, 2048) for _ in range(48)))


def build_adamw(model):
    return torch.optim.AdamW(model.parameters(), fused=True)


@needs_standins("tensors of gigabytes without values")
def test_the_first_bucket_of_ddp_is_freed_when_ddp_rebuilds_its_buckets():
    stock, dense = (
        measure_peaks(build_embedding_and_layers, "ddp", name, steps=2, build_optimizer=build_adamw)[1]
        for name in (None, "dense")
    )
    assert dense - stock <= 0.25


@functools.cache
def measure_gpt2_peak(name, **options):
    return max(measure_peaks(build_gpt2_shapes, "ddp", name, **options))


def test_topk_peak_memory_exceeds_int8_by_at_most_half_the_gradient_size():
    assert measure_gpt2_peak("topk") - measure_gpt2_peak("int8") <= 0.5


@pytest.mark.parametrize("name", ["dense", "int8"])
def test_a_loss_scale_does_not_raise_the_peak(name):
    assert measure_gpt2_peak(name, loss_scale=1024.0) - measure_gpt2_peak(name) <= 0.05


def measure_kept_memory(wrapper, pipeline):
    """Train a new model, and return ``(memory, model)``.

    `memory` is the largest amount of GPU memory still allocated between steps, as a multiple of the gradient size.
    """
    gc.collect()
    before = torch.cuda.memory_allocated()
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(4)))
    gradient_bytes, model = 4 * sum(param.numel() for param in model.parameters()), wrap_model(wrapper, model)
    optimizer, allocations = build_sgd(model), []
    if pipeline is not None:
        pc.attach(pipeline, model, optimizer)
    for _ in range(3):
        model(torch.ones(1, 256, device="cuda")).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        finish_step()
        allocations.append((torch.cuda.memory_allocated() - before) / gradient_bytes)
    return max(allocations), model


def check_kept_memory(rank, n, wrapper, residual):
    gc.disable()  # a reference cycle must not hold a tensor either
    # The first run allocates cuBLAS's workspaces. The models stay alive, so that no run frees an earlier one's memory.
    runs = [measure_kept_memory(wrapper, pipeline) for pipeline in (None, None, "dense", "int8")]
    _, stock, dense, int8 = (memory for memory, _ in runs)
    assert dense - stock <= 0.02
    assert int8 - stock <= residual + 0.02


@pytest.mark.parametrize(
    ("wrapper", "n", "residual"), [("ddp", 2, 1), ("plain", 2, 1), ("fsdp", 2, 1), ("hsdp", 4, 0.5)]
)
def test_only_the_residual_stays_allocated_between_steps(wrapper, n, residual):
    run_on_gpus(n, check_kept_memory, environment=EAGER, wrapper=wrapper, residual=residual)


def select_in_python(row, k):
    magnitudes = [(0, 0) if math.isnan(value) else (1, -abs(value)) for value in row.tolist()]
    return sorted(sorted(range(len(magnitudes)), key=magnitudes.__getitem__)[:k])


def check_selection(rank, n):
    torch.manual_seed(0)
    for dtype, shape in [(torch.float32, (1, 300_001)), (torch.float64, (3, 90_001)), (torch.bfloat16, (3, 90_001))]:
        rows = torch.randn(shape).mul(4).round().to(dtype)  # many ties, and zeros of both signs
        rows[0, [7, 80_000, 90_000]] = torch.tensor([math.inf, -math.nan, math.nan], dtype=dtype)
        rows[0].view(torch.uint8)[90_000 * dtype.itemsize] |= 1  # another NaN is no larger
        rows[1:2] = 0
        on_device = rows.cuda()
        for k in (1, 3000, shape[1] - 5):
            with findings.capture("host wait") as waits:
                columns = select_largest(on_device, k)
            assert not waits
            assert columns.tolist() == [select_in_python(row, k) for row in rows]


def test_topk_selection_on_gpu_ranks_nan_highest_and_breaks_ties_by_lowest_index():
    run_on_gpus(1, check_selection)


def measure_encoding(codec, rows):
    """Encode a bucket of `rows` rows; return the temporary memory, in bucket sizes, and the kernel launch count."""
    codec, width = fit_codec(codec, (1 << 24) // rows) if rows else (codec, 1 << 24)
    bucket = torch.zeros(max(rows, 1) * width, device="cuda")
    torch.cuda.reset_peak_memory_stats()
    allocated = torch.cuda.memory_allocated()
    counters = read_counters() if HAS_COUNTERS else None
    codec.encode(bucket, KEY)
    launches = (read_counters() - counters)["launches"] if HAS_COUNTERS else None
    return (torch.cuda.max_memory_allocated() - allocated) / bucket.nbytes, launches


def check_temporaries(rank, n):
    for codec in (pc.codecs.topk(), pc.codecs.topk(1 / 64, chunk=4096)):
        temporaries, launches = zip(*(measure_encoding(codec, rows) for rows in (0, 4, 64, 1024)), strict=True)
        assert max(temporaries) <= 1.5, (codec, temporaries)
        if HAS_COUNTERS:
            assert max(launches[2:]) <= launches[1], (codec, launches)


def test_topk_scratch_memory_is_about_one_bucket_and_launches_do_not_grow_with_world_size():
    run_on_gpus(1, check_temporaries, environment=WITHOUT_LARGE_VALUES)
