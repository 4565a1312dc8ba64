"""Test that pipelines give bitwise identical results with and without fused kernels, so that ranks may mix both."""

import contextlib
import itertools
from unittest import mock

import pytest
import torch

import ptcollect as pc
from ptcollect.kernels import cpu
from tests.support import oracle
from tests.support.hops import draw_values, kernels_off
from tests.support.ranks import on_ranks

REDUCERS = [pc.ring_reduce(), pc.ring_reduce("sum"), pc.all_to_all_avg(), pc.all_gather_avg()]
SHARDED = pc.chain(pc.shard("local"), pc.ring_reduce(axis="node"))


def draw_tree(seed, sizes=(1, 700, 33, 2049), dtype=torch.float32):
    return {f"leaf{i}": draw_values("normal", size, 10 * seed + i).to(dtype) for i, size in enumerate(sizes)}


@pytest.mark.parametrize(
    ("reducer", "dtype"), list(zip([*REDUCERS, SHARDED], itertools.cycle([torch.float32, torch.bfloat16]))), ids=repr
)
@pytest.mark.parametrize(
    "codec", ["int8", "int4", "sign", "int2", "fp4", "fp16", pc.codecs.topk(1 / 16, chunk=128)], ids=str
)
def test_results_and_residuals_do_not_depend_on_kernels(codec, reducer, dtype):
    pipeline = pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress(codec), reducer)
    axes, n = ({"node": 2, "local": 2}, 4) if reducer is SHARDED else (None, 3)
    trees = [draw_tree(rank, dtype=dtype) for rank in range(n)]
    states = pc.simulate(pipeline, trees, axes=axes).states
    fused = pc.simulate(pipeline, trees, states, axes=axes)
    with kernels_off():
        eager = pc.simulate(pipeline, trees, states, axes=axes)
    assert oracle.same_bits(fused.trees, eager.trees)
    assert oracle.same_bits(*([state["error_feedback"] for state in run.states] for run in (fused, eager)))


@on_ranks(2, 3, reducer=(REDUCERS[0], *REDUCERS[2:]), donate=(False, True))
def test_large_dense_bucket_is_averaged_correctly_with_kernels_on_one_rank_only(rank, n, reducer, donate):
    pipeline, trees = pc.chain(pc.bucketize(), reducer), [draw_tree(each, (5, 200_001, 100_000)) for each in range(n)]
    mean = {path: (sum(tree[path].double() for tree in trees) / n).float() for path in trees[0]}
    simulated = pc.simulate(pipeline, trees).trees[rank]
    with kernels_off() if rank else contextlib.nullcontext():
        got = pipeline(trees[rank], donate=donate)
    torch.testing.assert_close(got, mean)
    assert oracle.same_bits(got, simulated)


def test_all_to_all_avg_sums_without_a_pass_of_its_own(monkeypatch):
    monkeypatch.delenv("PTCOLLECT_KERNELS", raising=False)
    n = 4
    with mock.patch.object(cpu, "run_hop", wraps=cpu.run_hop) as run_hop:
        pc.simulate(pc.chain(pc.compress("sqrt8"), pc.all_to_all_avg()), [torch.ones(4096)] * n)
    assert run_hop.call_count / n == 2 * n  # a rank encodes n chunks, averages one, and decodes the others


def test_large_uncompressed_leaves_are_sent_in_separate_messages():
    leaves = {name: torch.zeros(size) for name, size in {"a": 5, "b": 2**21, "c": 7}.items()}
    dense, halves = (pc.chain(pc.bucketize("25MiB"), *codec, pc.ring_reduce()) for codec in ([], [pc.compress("bf16")]))
    assert [pc.simulate(each, [leaves] * 2).messages for each in (dense, halves)] == [[4, 4], [2, 2]]


@on_ranks(2)
def test_autograd_notices_that_a_kernel_overwrote_a_donated_leaf(rank, n):
    leaf = draw_values("normal", 9, rank)
    loss = (torch.ones(9, requires_grad=True) * leaf).sum()
    pc.chain(pc.compress("int8"), pc.ring_reduce())(leaf, donate=True)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


def test_all_to_all_avg_calls_the_accumulate_of_a_derived_codec():
    calls = []

    class Counted(type(pc.codecs.sqrt8())):
        def accumulate(self, *args, **kwargs):
            calls.append(args)
            return super().accumulate(*args, **kwargs)

    n = 3
    pipeline = pc.chain(pc.compress(Counted(256)), pc.all_to_all_avg())
    pc.simulate(pipeline, [torch.ones(4096)] * n)
    assert len(calls) == n * 2 * n  # on each rank, for each term of its mean, and for each part of the result
