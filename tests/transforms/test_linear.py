"""Test the basis changes `linear` and `tiles`, the reducer `senders_avg`, and DeMo against its published algorithm."""

from __future__ import annotations

import math
import re

import pytest
import torch
from torch import Tensor

import ptcollect as pc


def real(*shape: int, seed: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def cosine(size: int) -> Tensor:
    """Return the orthonormal DCT-II matrix, computed elementwise from its definition."""
    rows = [[math.cos(math.pi / size * (i + 0.5) * k) for i in range(size)] for k in range(size)]
    return (
        torch.tensor(rows, dtype=torch.float64)
        * torch.tensor([(1 + (k > 0)) / size for k in range(size)]).sqrt()[:, None]
    )


def published_demo(grads: list[list[Tensor]], side: int, k: int, decay: float) -> tuple[Tensor, list[Tensor]]:
    """Run Algorithm 1 of the DeMo paper in float64, as a reference.

    Return the last step's averaged update, without the algorithm's final ``sign()``, and each rank's momentum.
    """
    rows, columns = grads[0][0].shape
    high, wide = (max(d for d in range(1, side + 1) if size % d == 0) for size in (rows, columns))
    down, along = cosine(high), cosine(wide)
    momenta = [torch.zeros(rows, columns, dtype=torch.float64) for _ in grads[0]]
    mean = momenta[0]
    for given in grads:
        momenta = [decay * m + g.double() for m, g in zip(momenta, given, strict=True)]
        mean = torch.zeros(rows, columns, dtype=torch.float64)
        for top in range(0, rows, high):
            for left in range(0, columns, wide):
                tile = slice(top, top + high), slice(left, left + wide)
                total, senders = torch.zeros(high, wide).double(), torch.zeros(high, wide)
                for m in momenta:
                    moved = down @ m[tile] @ along.T
                    sent = torch.zeros_like(moved).view(-1)
                    # The codec compares magnitudes to 1 part in 2048, and takes the first of equals.
                    size = moved.abs().float().reshape(-1).view(torch.int32) >> 12
                    best = size.sort(descending=True, stable=True).indices[:k]
                    sent[best] = moved.reshape(-1)[best]
                    total += sent.view(high, wide)
                    senders += sent.view(high, wide) != 0
                    m[tile] -= down.T @ sent.view(high, wide) @ along
                mean[tile] = down.T @ (total / senders.clamp(min=1)) @ along
    return mean, momenta


def test_demo_matches_the_published_algorithm():
    codec = pc.codecs.topk(32 / 4096, chunk=4096, values=None)
    sync = pc.chain(pc.error_feedback(0.999), pc.tiles(64, basis="dct"), pc.compress(codec), pc.senders_avg())
    grads = [[real(128, 192, seed=10 * step + rank) for rank in range(4)] for step in range(4)]
    states = None
    for given in grads:
        run = pc.simulate(sync, given, states)
        states = run.states
    mean, momenta = published_demo(grads, 64, 32, 0.999)
    for tree, state, momentum in zip(run.trees, run.states, momenta, strict=True):
        torch.testing.assert_close(tree.double(), mean, rtol=0, atol=7e-7 * float(mean.abs().max()))
        residual = state["error_feedback"]["residual"]["<tensor>"].double()
        torch.testing.assert_close(residual, momentum, rtol=0, atol=1e-6 * float(momentum.abs().max()))
    assert run.bytes[0] == 3 * 6 * codec.wire_bytes(4096)


@pytest.mark.parametrize("shape", [(6, 10), (4, 3, 2), (7,), (), (0, 3), (5, 5), (1, 4)])
@pytest.mark.parametrize("basis", [None, "dct"])
def test_tiling_without_compression_gives_the_plain_mean(shape, basis):
    trees = [real(*shape, seed=rank) for rank in range(3)]
    mean = sum(tree.double() for tree in trees) / 3
    for side in (1, 3, 64):
        run = pc.simulate(pc.chain(pc.tiles(side, basis=basis), pc.all_gather_avg()), trees)
        torch.testing.assert_close(run.trees[2].double(), mean, rtol=0, atol=1e-6)


@pytest.mark.parametrize(("moved", "shape"), [(pc.tiles(2), (4, 6)), (pc.linear(torch.t, torch.t), (6, 4))])
def test_rounding_of_an_orthonormal_update_does_not_enter_the_residual(moved, shape):
    # Four columns hold all of a matrix with four rows, so nothing is lost; bfloat16 rounds the result by 2**-9.
    sync = pc.chain(pc.error_feedback(), moved, pc.low_rank(4, update="orthonormal"), pc.ring_reduce())
    run = pc.simulate(sync, [real(*shape, seed=rank).bfloat16() for rank in range(3)])
    for state in run.states:
        assert state["error_feedback"]["residual"]["<tensor>"].abs().max() < 2**-14


def test_senders_avg_averages_only_over_ranks_with_nonzero_values():
    trees = [
        torch.tensor([3.0, 0.0, 0.0, 1.0]),
        torch.tensor([5.0, -2.0, 0.0, 2.0]),
        torch.tensor([1.0, 0.0, 0.0, 6.0]),
    ]
    run = pc.simulate(pc.senders_avg(), [{"w": tree, "steps": tree.long()} for tree in trees])
    assert run.trees[1]["w"].tolist() == [3.0, -2.0, 0.0, 3.0]
    assert run.trees[1]["steps"].tolist() == pytest.approx([3, -2 / 3, 0, 3])
    large = pc.simulate(pc.senders_avg(), [torch.tensor([3e38])] * 3)
    assert large.trees[0].item() == pytest.approx(3e38)


def test_invalid_linear_and_tiles_arguments_raise():
    with pytest.raises(pc.PipelineError, match=re.escape("back() to restore the leaf's shape (2, 3), got (3, 2)")):
        pc.simulate(pc.chain(pc.linear(torch.t, torch.clone), pc.all_gather_avg()), [torch.ones(2, 3)] * 2)
    with pytest.raises(TypeError, match=re.escape("linear(back): expected a function of one tensor, got 3")):
        pc.linear(torch.t, 3)
    with pytest.raises(ValueError, match=re.escape("tiles(basis=...): expected \"dct\" or None, got 'fft'")):
        pc.tiles(basis="fft")
