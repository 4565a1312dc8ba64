"""Tests the pipeline invariants (laws) on a device. Only a real GPU runs every row of the table."""

import optree
import pytest
import torch

import ptcollect as pc
from tests.gpu.devices import (
    DEVICE,
    EMULATED,
    IS_REAL_GPU,
    LIKE_REAL_GPU,
    enter_new_stream,
    reuses_ranks,
    run_on_device,
)
from tests.support import oracle
from tests.support.codec_table import CODECS
from tests.support.hops import KEY, draw_values
from tests.support.tables import PIPELINES, STATEFUL, make

pytestmark = reuses_ranks
TREES = ("mixed", "strided", "complex")
PARTS = 8
"""The number of tests that share the table, so that each ends in time although it compiles many kernels."""


def move(tree):
    return optree.tree_map(lambda leaf: leaf.to(DEVICE), tree, namespace="ptcollect")


def is_summed_natively(row):
    return "all_reduce" in row.id or ("average" in row.id and not row.pipeline.stateful)


def check_table(rank, n, start, step):
    cases = [(row, tree) for row in PIPELINES + STATEFUL for tree in TREES if row.ranks <= n and not row.mesh]
    for i, (row, tree) in enumerate(cases[start::step]):
        on_cpu = [make(tree, each) for each in range(n)]
        trees = [move(each) for each in on_cpu]
        arguments = trees[rank], row.begin(trees)[rank]
        got, _ = row.pipeline.start(*arguments).wait() if i % 2 else row.pipeline.update(*arguments)
        inputs = on_cpu if EMULATED else trees  # a real GPU rounds differently from a CPU
        simulated = row.simulate(inputs, row.begin(inputs)).trees[rank]
        expected = row.expected(on_cpu)[rank]
        for leaf, same, before, right in zip(*map(oracle.leaves, (got, simulated, trees[rank])), expected, strict=True):
            if leaf is not None:
                where = f"{row.id} on {tree!r}"
                assert is_summed_natively(row) or torch.equal(leaf.cpu(), same.cpu()), where
                assert (leaf.device, leaf.dtype) == (before.device, row.result_dtype(before.dtype)), where
                assert oracle.strides(leaf) == oracle.strides(before), where
                assert not oracle.complaint(leaf.cpu(), right), where


@pytest.mark.emulation
@pytest.mark.parametrize("n", [1, 2, 4])
def test_pipelines_on_a_device_match_the_simulator_and_the_reference(n):
    run_on_device(n, check_table, start=0, step={1: 29, 2: 10, 4: 59}[n])


@pytest.mark.skipif(not LIKE_REAL_GPU, reason="takes too long without a real GPU")
@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.parametrize(("n", "tree"), [(1, "complex"), (2, "mixed"), (4, "strided")])
def test_every_pipeline_on_a_real_gpu_matches_the_simulator_and_the_reference(n, tree, part):
    run_on_device(n, check_table, start=part * len(TREES) + TREES.index(tree), step=PARTS * len(TREES))


def check_codecs(rank, n):
    cases = [(codec, kind, 1031) for codec in CODECS for kind in ("sparse", "huge", "nonfinite")]
    cases += [(pc.codecs.by_name(name), "normal", 2**20 + 1031) for name in ("int8", "int4", "sign")]
    for codec, kind, numel in cases:
        x = draw_values(kind, numel, 0)
        packet = codec.encode(x.to(DEVICE), KEY)
        decoded = codec.decode(packet, numel, x.dtype).cpu()
        assert decoded.isfinite().all() == (kind != "nonfinite"), (codec, kind)
        if kind != "nonfinite":
            reference = codec.encode(x, KEY) if EMULATED and not codec.draws else packet.cpu()
            torch.testing.assert_close(decoded, codec.decode(reference, numel, x.dtype), msg=f"{codec!r}, {kind}")


@pytest.mark.emulation
def test_codecs_have_the_wire_format_and_the_range_of_the_cpu():
    run_on_device(1, check_codecs)


def check_stochastic_rounding(rank, n):
    x = draw_values("normal", 512, rank)
    expected = torch.stack([draw_values("normal", 512, each) for each in range(n)]).double().mean(0)
    pipeline = pc.chain(pc.compress(pc.codecs.int4(stochastic=True)), pc.all_gather_avg())
    tree, errors = x.to(DEVICE), []
    state = pipeline.init(tree)
    for _ in range(25):
        out, state = pipeline.update(tree, state)
        errors.append(out.cpu() - expected)
    assert torch.stack(errors).mean(0).norm() < 0.3 * errors[0].norm()  # 1 / sqrt(25) without a bias


def test_stochastic_rounding_is_unbiased():
    run_on_device(2, check_stochastic_rounding)


def check_nonfinite(rank, n):
    for lossy in (pc.compress("int8"), pc.compress("fp16"), pc.compress("topk"), pc.low_rank(2)):
        pipeline = pc.chain(pc.error_feedback(), lossy, pc.bucketize(), pc.ring_reduce())
        grads = {"w": draw_values("normal", 400, rank).view(20, 20), "zeros": torch.zeros(20, 20)}
        out, state = pipeline.update(move(grads), pipeline.init(move(grads)))
        assert not out["zeros"].cpu().any()
        grads["w"][3, 4] = torch.inf if rank else 0
        out, after = pipeline.update(move(grads), state, donate=True)
        assert out["zeros"].cpu().isnan().all()
        assert oracle.same_bits(after["error_feedback"], state["error_feedback"])


def test_infinity_on_one_rank_skips_the_step():
    run_on_device(2, check_nonfinite)


def check_custom_stream(rank, n):
    mean = pc.chain(pc.bucketize(), pc.ring_reduce())
    for call in (mean, lambda tree: mean.start(tree).wait()[0]):
        with enter_new_stream():
            x = torch.randn((4000, 4000) if IS_REAL_GPU else (4, 4)).to(DEVICE)
            for _ in range(20):  # keeps the stream busy, so that a missing wait reads too early
                x = (x @ x).clamp(-1, 1)
            assert call({"w": x.mul(0).add(rank)})["w"].cpu().eq((n - 1) / 2).all()


def test_a_call_is_ordered_after_the_work_in_the_callers_stream():
    run_on_device(2, check_custom_stream)
