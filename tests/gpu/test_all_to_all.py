"""Tests that `all_to_all_avg` on a GPU, which batches all peers' chunks, matches the CPU's results and traffic."""

import pytest
import torch

import ptcollect as pc
from tests.gpu.devices import DEVICE, ON_STANDINS, emulated_only, run_on_device
from tests.gpu.test_average import use_kernels
from tests.support import emulated_gpu
from tests.support.codec_table import same_data
from tests.support.hops import draw_values

CODECS = ("sqrt8", "sqrt5", "sqrt4", "int8", "int4", "bf16", "fp16")


def build_pipeline(codec):
    return pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress(codec), pc.all_to_all_avg())


def draw_tree(seed, sizes=(3000, 700, 500), dtype=torch.float32):
    kinds = zip(("normal", "subnormal", "zeros"), sizes, strict=False)
    return {kind: draw_values(kind, size, seed).to(dtype) for kind, size in kinds}


def move_tree(tree, device):
    return {path: leaf.to(device) for path, leaf in tree.items()}


@pytest.mark.parametrize("codec", [*CODECS, "fp8", pc.codecs.int4(100)], ids=str)
@pytest.mark.parametrize(
    ("n", "sizes", "dtype"),
    [
        (3, (3000, 700, 500), torch.float32),
        (8, (90_000, 9000, 8), torch.bfloat16),
        (4, (4096,), torch.float64),
        (4, (4100,), torch.float32),  # the chunks end within a block
        (5, (3,), torch.float32),
    ],
    ids=str,
)
def test_simulated_nccl_and_gloo_give_equal_results_residuals_and_traffic(codec, n, sizes, dtype):
    states = None
    for step in range(2):
        trees = [draw_tree(10 * step + rank, sizes, dtype) for rank in range(n)]
        host, device = (pc.simulate(build_pipeline(codec), trees, states, backend=name) for name in ("gloo", "nccl"))
        for field in ("trees", "states", "bytes", "messages", "rounds"):
            assert same_data(getattr(device, field), getattr(host, field)), field
        states = host.states


def check_bits(rank, n):
    trees = [draw_tree(each) for each in range(n)]
    for codec in CODECS:
        pipeline, tree = build_pipeline(codec), move_tree(trees[rank], DEVICE)
        expected = pc.simulate(pipeline, trees)
        # Ranks need not agree on having kernels. Triton's interpreter is slow, so it runs only one codec.
        with use_kernels(fused=rank == 0 and (codec == "sqrt8" or not ON_STANDINS)):
            result, state = pipeline.update(tree, pipeline.init(tree))
        assert same_data(move_tree(result, "cpu"), expected.trees[rank]), codec
        residuals = move_tree(state["error_feedback"]["residual"], "cpu")
        assert same_data(residuals, expected.states[rank]["error_feedback"]["residual"]), codec


@pytest.mark.emulation
def test_gpu_results_match_the_cpu_bitwise():
    run_on_device(3, check_bits)


def check_launches(rank, n):
    tree = move_tree(draw_tree(rank, (4096, 4096)), DEVICE)
    for codec in ("sqrt8", "bf16"):
        pipeline = pc.chain(pc.bucketize(), pc.compress(codec), pc.all_to_all_avg())
        with use_kernels(fused=True):
            pipeline(tree)  # checks the kernels
            emulated_gpu.kernels.clear()
            pipeline(tree)
        assert emulated_gpu.kernels["triton"] == 4, codec


@emulated_only
def test_a_bucket_takes_four_kernel_launches():
    run_on_device(4, check_launches)
