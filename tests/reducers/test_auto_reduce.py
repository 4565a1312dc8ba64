"""Test `auto_reduce`: its choice of algorithm by tensor size, its traffic, and its order of summation."""

from __future__ import annotations

import math
from fractions import Fraction

import pytest
import torch

import ptcollect as pc


def trees(n: int, numel: int) -> list[torch.Tensor]:
    return [torch.randn(numel, generator=torch.Generator().manual_seed(rank)) for rank in range(n)]


@pytest.mark.parametrize("n", range(2, 18))
def test_a_small_tensor_takes_the_fewest_rounds(n):
    numel, m = 7, 2 ** int(math.log2(n))
    run = pc.simulate(pc.auto_reduce(), trees(n, numel))
    assert run.rounds == [int(math.log2(m)) + 2 * (n > m)] * n
    sends = [int(math.log2(m)) + (rank < n - m) for rank in range(m)] + [1] * (n - m)
    assert run.messages == sends
    assert run.bytes == [each * numel * 4 for each in sends]


@pytest.mark.parametrize("n", range(2, 18))
def test_recursive_doubling_sums_in_binary_tree_order(n):
    """Check that `auto_reduce` is bitwise identical to a pairwise summation of the ranks' tensors.

    If `n` is not a power of two, the tensors of the surplus ranks are first added to those of the lowest ranks.
    """
    values = [tree.double() for tree in trees(n, 5)]
    m = 2 ** int(math.log2(n))
    sums = [v + values[m + i] if i < n - m else v for i, v in enumerate(values[:m])]
    while len(sums) > 1:
        sums = [a + b for a, b in zip(sums[::2], sums[1::2], strict=True)]
    for tree in pc.simulate(pc.auto_reduce(), [v.clone() for v in values]).trees:
        assert torch.equal(tree, sums[0] / n), "float64 sums of scaled parts, and the same on every rank"


@pytest.mark.parametrize("n", [2, 3, 4, 5, 8])
@pytest.mark.parametrize(
    ("numel", "same_as"),
    [(2**16 + 1, pc.all_to_all_avg()), (2**18, pc.all_to_all_avg()), (2**18 + 1, pc.ring_reduce())],
)
def test_larger_tensors_match_all_to_all_or_ring_bitwise(n, numel, same_as):
    inputs = trees(n, numel)
    found, expected = pc.simulate(pc.auto_reduce(), inputs), pc.simulate(same_as, inputs)
    assert all(map(torch.equal, found.trees, expected.trees))
    assert (found.bytes, found.messages, found.rounds) == (expected.bytes, expected.messages, expected.rounds)


def test_algorithm_is_chosen_by_the_compressed_size():
    inputs = trees(4, 2**17)  # 512 KiB of float32, 256 KiB of bf16
    assert pc.simulate(pc.auto_reduce(), inputs).messages == [6] * 4
    assert pc.simulate(pc.chain(pc.compress("bf16"), pc.auto_reduce()), inputs).messages == [2] * 4
    assert pc.simulate(pc.chain(pc.compress("bf16"), pc.auto_reduce(doubling="128KiB")), inputs).messages == [6] * 4


@pytest.mark.parametrize("codec", ["int8", pc.codecs.topk(0.5), pc.codecs.randk(0.5)], ids=repr)
def test_int8_and_sparse_codecs_use_all_to_all_even_for_small_tensors(codec):
    inputs = trees(4, 40)
    packed = pc.chain(pc.compress(codec), pc.auto_reduce())
    direct = pc.chain(pc.compress(codec), pc.all_to_all_avg())
    for found, expected in zip(pc.simulate(packed, inputs).trees, pc.simulate(direct, inputs).trees, strict=True):
        assert torch.equal(found, expected)


@pytest.mark.parametrize("n", [2, 3, 5, 6, 8])
def test_mean_of_large_fp16_values_does_not_overflow(n):
    full = [torch.full((3,), 40000.0, dtype=torch.float16)] * n
    assert all(torch.equal(tree, full[0]) for tree in pc.simulate(pc.auto_reduce(), full).trees)


@pytest.mark.parametrize("codec", [None, "fp16"])
@pytest.mark.parametrize("n", [3, 5, 6, 7, 9, 12])
def test_subnormal_means_are_bitwise_identical_on_all_ranks(n, codec):
    least = 2.0**-149 if codec is None else 2.0**-24
    inputs = [tree.mul(8).round().mul(least) for tree in trees(n, 500)]
    found = pc.simulate(pc.auto_reduce() if codec is None else pc.chain(pc.compress(codec), pc.auto_reduce()), inputs)
    assert all(torch.equal(tree, found.trees[0]) for tree in found.trees)
    off = found.trees[0].double() - sum(tree.double() for tree in inputs) / n
    assert float(off.abs().max()) <= n * least


@pytest.mark.parametrize("n", [3, 6, 8])
def test_integer_means_are_exact(n, as_adapter):
    inputs = [torch.tensor([2**40 + rank, rank]) for rank in range(n)]
    mean = torch.tensor([oracle_mean([2**40 + rank for rank in range(n)]), oracle_mean(list(range(n)))])
    assert all(torch.equal(tree, mean) for tree in pc.simulate(pc.auto_reduce(), inputs).trees)


def oracle_mean(values: list[int]) -> int:
    """Return the mean of `values`, rounded to the nearest integer with ties to even."""
    return round(Fraction(sum(values), len(values)))


@pytest.mark.parametrize("option", ["doubling", "direct"])
def test_invalid_size_threshold_raises(option):
    with pytest.raises(
        ValueError, match=rf"auto_reduce\({option}=\.\.\.\): expected bytes as an int or a size.*'lots'"
    ):
        pc.auto_reduce(**{option: "lots"})
    with pytest.raises(ValueError, match="positive size or 0, got -1"):
        pc.auto_reduce(**{option: -1})


@pytest.mark.parametrize("n", [2, 3, 4])
def test_ranks_get_the_same_bits_from_float16_under_any_loss_scale(n):
    grads = list(torch.randn(n, 1000, generator=torch.Generator().manual_seed(0)))
    first, *others = pc.simulate(pc.chain(pc.compress("fp16"), pc.auto_reduce()), grads, loss_scale=1000.0).trees
    assert all(torch.equal(first, other) for other in others)
    torch.testing.assert_close(first, sum(grads) / n, rtol=0, atol=4e-3)


@pytest.mark.parametrize(("codec", "rounds"), [("bf16", 22), ("sqrt4", 2), ("int8", 2), ("topk", 2)])
def test_only_a_cast_takes_the_ring(codec, rounds):
    pipeline = pc.chain(pc.compress(codec), pc.auto_reduce(0, direct=0))
    assert pc.simulate(pipeline, trees(12, 3000)).rounds == [rounds] * 12


def test_a_quantizer_has_the_error_of_two_encodings():
    """One encoding of sqrt4 loses 11 % of normal values, and two lose 16 %. A ring of 12 would lose 28 %."""
    grads = trees(12, 30_000)
    mean = torch.stack(grads).double().mean(0)
    result = pc.simulate(pc.chain(pc.compress("sqrt4"), pc.auto_reduce(direct="1KiB")), grads).trees[0]
    assert (result - mean).norm() < 0.17 * mean.norm()
