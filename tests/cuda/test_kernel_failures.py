"""Triton fails on some ranks or for some time: the ranks keep equal bits, and fall back for good only if they must."""

import contextlib
import errno
import os
import warnings
from unittest import mock

import pytest
import torch
import triton
from triton.runtime.cache import FileCacheManager

import ptcollect as pc
from ptcollect.kernels import gpu
from ptcollect.kernels.address_tables import upload_table
from tests.cuda import graphs
from tests.cuda.process_groups import run_on_gpus
from tests.cuda.standins.counters import read_counters
from tests.cuda.training import (
    TOLERANCES,
    attach_to_new_model,
    compute_loss,
    gather_weights,
    make_batch,
    measure_error,
    train,
    train_on_cpu,
)
from tests.gpu.devices import needs_standins
from tests.support.hops import KEY, draw_values

STALE = OSError(errno.ESTALE, "Stale file handle")


def fail_launches(errors):
    """Raise `errors` in turn in place of the next launches."""
    launch = gpu.launch

    def launch_or_raise(*args, **options):
        if errors:
            raise errors.pop()
        launch(*args, **options)

    return mock.patch.object(gpu, "launch", launch_or_raise)


def train_and_count(steps=3):
    """Return the weights after `steps` steps of "sqrt8", and the Triton launches in the last."""
    model, optimizer, handle = attach_to_new_model("ddp", "sqrt8")
    train(model, optimizer, range(steps - 1))
    with mock.patch.object(gpu, "launch", wraps=gpu.launch) as spy:
        train(model, optimizer, [steps - 1])
    handle.remove()
    return gather_weights(model), spy.call_count


def train_with_one_stale_file(rank, n, folder):
    put, errors = FileCacheManager.put, [STALE] * rank
    if rank:  # so that it has to compile
        os.environ["TRITON_CACHE_DIR"] = folder

    def put_or_raise(cache, data, name, binary=True):
        if errors and name == "run_hop.cubin":
            raise errors.pop()
        return put(cache, data, name, binary)

    with mock.patch.object(FileCacheManager, "put", put_or_raise):
        weights, launches = train_and_count()
    assert not errors
    return weights.tolist(), launches


def test_a_rank_returns_to_the_kernels_after_a_stale_file_in_tritons_cache(tmp_path):
    first, second = run_on_gpus(2, train_with_one_stale_file, folder=str(tmp_path))
    assert first == second
    assert second[1] > 0


def train_with_one_eager_rank(rank, n):
    with mock.patch.dict(os.environ, PTCOLLECT_KERNELS="0"):
        eager, _ = train_and_count()
    refusal = fail_launches([RuntimeError("Failed to find C compiler")] * (rank == 1))
    with refusal, warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", "the Triton kernel")
        mixed, launches = train_and_count()
    assert torch.equal(mixed, eager)
    assert measure_error(mixed, train_on_cpu(n, 3)) < TOLERANCES["sqrt8"]
    assert bool(launches) == (rank != 1)
    assert ["install a C compiler" in str(each.message) for each in caught] == [True] * (rank == 1)


@pytest.mark.parametrize(("n", "nodes"), [(2, 1), (3, 1), (4, 2)])
def test_a_rank_that_cannot_compile_warns_once_and_keeps_the_bits_of_the_others(n, nodes):
    run_on_gpus(n, train_with_one_eager_rank, nodes=nodes)


def encode_on_an_unknown_gpu(rank, n):
    warnings.filterwarnings("ignore", r"\s*Stand-in GPU with CUDA capability")  # torch 2.6 does not know it either
    torch.cuda.init()
    x, codec = draw_values("normal", 1000, 0), pc.codecs.sqrt8()
    with open(os.devnull, "w") as sink:  # noqa: PTH123
        for descriptor in (1, 2):  # LLVM and Triton print what they cannot compile
            os.dup2(sink.fileno(), descriptor)
    with contextlib.redirect_stdout(None), pytest.warns(RuntimeWarning, match="Triton supports this GPU") as caught:
        decoded = codec.decode(codec.encode(x.cuda(), KEY), 1000, torch.float32)
    assert len(caught) == 1
    assert torch.equal(decoded.cpu(), codec.decode(codec.encode(x, KEY), 1000, torch.float32))


@needs_standins("STANDIN_CAPABILITY")
def test_a_gpu_that_triton_does_not_know_gets_the_eager_code():
    release = tuple(map(int, triton.__version__.split(".")[:2]))
    capability = "103" if release < (3, 4) else "107" if release < (3, 8) else "129"  # no GPU has 12.9 yet
    run_on_gpus(1, encode_on_an_unknown_gpu, backend=None, environment={"STANDIN_CAPABILITY": capability})


def capture_after_failures(rank, n, wrapper, count):
    if count > 1:
        warnings.filterwarnings("ignore", "the Triton kernel")
    launch, captured_launches = gpu.launch, []

    def record_launch(*args, **options):
        captured_launches.append(torch.cuda.is_current_stream_capturing())
        launch(*args, **options)

    with mock.patch.object(graphs, "WARMUP_STEPS", {"plain": 3, "ddp": 11}[wrapper]):
        with mock.patch.object(gpu, "launch", record_launch), fail_launches([STALE] * count * rank):
            weights = graphs.train_with_graph(wrapper, "sqrt8", "step")
        with mock.patch.dict(os.environ, PTCOLLECT_KERNELS="0"):
            assert torch.equal(weights, graphs.train_with_graph(wrapper, "sqrt8", "nothing"))
    assert any(captured_launches) == (rank == 0 or count == 1)


@pytest.mark.parametrize(("wrapper", "count"), [("plain", 1), ("ddp", 1), ("plain", 100)])
def test_a_capture_after_the_warm_up_works_if_compilations_have_failed(wrapper, count):
    run_on_gpus(2, capture_after_failures, wrapper=wrapper, count=count)


def count_pageable_bytes(rank, n):
    model, _, _ = attach_to_new_model("ddp", "sqrt8")
    x, sizes = make_batch(rank, 0).cuda(), {}
    for _ in range(2):
        compute_loss(model, x).backward()
    for hip in (None, "6.2.41134"):
        upload_table.cache_clear()
        loss, before = compute_loss(model, x), read_counters()
        with mock.patch.object(torch.version, "hip", hip), mock.patch.object(gpu, "launch"):  # only copies count
            loss.backward()
        sizes[hip] = (read_counters() - before)["pageable bytes to device"]
    assert sizes[None] > 0  # NVIDIA's driver does not wait for such a small copy
    assert sizes["6.2.41134"] == 0


@needs_standins("counters")
def test_on_rocm_a_backward_pass_uploads_no_pageable_memory():
    run_on_gpus(4, count_pageable_bytes, nodes=2)
