"""Tests `ragged_all_to_all` against indexing in one process."""

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc
from ptcollect.engine.distributed.process_groups import ALONE
from tests.support.forward_ad import load_forward_ad
from tests.support.ranks import on_ranks

load_forward_ad()


def draw_sizes(n, seed, most=4):
    """Return the rows from each rank to each rank. By the seed, a rank sends none, a rank gets none, or all do."""
    sizes = torch.randint(most, (n, n), generator=torch.Generator().manual_seed(seed))
    if seed % 4 == 1:
        sizes[0] = 0
    if seed % 4 == 2:
        sizes[:, -1] = 0
    return (sizes * (seed != 3)).tolist()


def draw_rows(sizes, *shape, dtype=torch.float64):
    generator = torch.Generator().manual_seed(0)
    return [(10 * torch.randn(sum(row), *shape, generator=generator)).to(dtype) for row in sizes]


def route(inputs, sizes):
    """Return the result of each rank."""
    blocks = [rows.split(row) for rows, row in zip(inputs, sizes, strict=True)]
    return [torch.cat(column) for column in zip(*blocks, strict=True)]


@on_ranks(1, 2, 3)
def test_rows_of_any_dtype_arrive_exactly_and_return(rank, n):
    for seed in range(6):
        sizes = draw_sizes(n, seed)
        inputs = {
            "tokens": draw_rows(sizes, 2, 3, dtype=torch.bfloat16),
            "gates": draw_rows(sizes, dtype=torch.bfloat16),
            "ids": draw_rows(sizes, dtype=torch.int64),
            "mask": draw_rows(sizes, 3, dtype=torch.bool),
            "strided": [rows.mT for rows in draw_rows(sizes, 2, 5, dtype=torch.complex64)],
            "empty": draw_rows(sizes, 0, dtype=torch.float32),
        }
        own = {path: rows[rank] for path, rows in inputs.items()}
        results, received = pc.ragged_all_to_all(own, sizes[rank])
        assert received == [row[rank] for row in sizes]
        expected = {path: route(rows, sizes)[rank] for path, rows in inputs.items()}
        torch.testing.assert_close(results, expected, rtol=0, atol=0)
        returned, sent = pc.ragged_all_to_all(results, torch.tensor(received))
        torch.testing.assert_close((returned, sent), (own, torch.tensor(sizes[rank])), rtol=0, atol=0)


@on_ranks(2, 3, codec=[None, "sqrt8"])
def test_derivatives_are_those_of_indexing(rank, n, codec):
    tolerances = {"rtol": 0, "atol": 0 if codec is None else 0.8}
    for seed in range(5):
        sizes = draw_sizes(n, seed)
        inputs = [rows.requires_grad_() for rows in draw_rows(sizes, 5)]
        outputs = route(inputs, sizes)
        cotangents = [rows.detach().flip(0) for rows in outputs]
        expected = torch.autograd.grad(outputs, inputs, cotangents)[rank]

        def move(x, own_sizes=sizes[rank]):
            return pc.ragged_all_to_all(x, torch.tensor(own_sizes) + 0, codec=codec, backward_codec=codec)[0]

        x, result = inputs[rank], move(inputs[rank])
        torch.testing.assert_close(result, outputs[rank], **tolerances)
        torch.testing.assert_close(torch.autograd.grad(result, x, cotangents[rank])[0], expected, **tolerances)
        torch.testing.assert_close(torch.func.vjp(move, x.detach())[1](cotangents[rank])[0], expected, **tolerances)
        torch.testing.assert_close(torch.func.jvp(move, (x.detach(),), (x.detach(),))[1], outputs[rank])


@on_ranks(2)
def test_a_rank_without_tokens_or_history_still_returns_gradients(rank, n):
    x = torch.ones(3, 2, requires_grad=True) if rank else torch.empty(0, 2)
    rows, _ = pc.ragged_all_to_all(x, [2 * rank, rank])
    ((rank + 5) * rows).sum().backward()
    assert rank == 0 or x.grad[:, 0].tolist() == [5, 5, 6]


@on_ranks(3)
def test_only_the_rows_are_sent(rank, n):
    sizes = [[700, 20, 80], [500, 300, 0], [650, 1, 149]]
    x = draw_rows(sizes, 64, dtype=torch.float32)[rank].requires_grad_()
    rows = sum(sizes[rank][peer] + sizes[peer][rank] for peer in range(n) if peer != rank)
    for codec, bound in ((None, 1.02), ("sqrt8", 0.27)):
        with pc.traffic() as sent:
            pc.ragged_all_to_all(x, sizes[rank], codec=codec, backward_codec=codec)[0].square().sum().backward()
        assert 0.9 * bound <= sent.bytes / (rows * 64 * 4) <= bound


@on_ranks(4)
def test_each_line_of_a_mesh_has_its_own_sizes(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("a", "b"))
    for axis, ranks in (("a", [rank % 2, rank % 2 + 2]), (("b", "a"), [0, 2, 1, 3])):
        sizes, index = draw_sizes(len(ranks), ranks[0] + 4), ranks.index(rank)
        inputs = draw_rows(sizes, 3)
        with mesh:
            rows, _ = pc.ragged_all_to_all(inputs[index], sizes[index], axis=axis)
        assert torch.equal(rows, route(inputs, sizes)[index])


@on_ranks(2)
def test_one_rank_with_bad_arguments_raises_on_all_and_the_next_call_works(rank, n):
    x = torch.ones(2, 3)
    for tree, sizes, message in (
        (x, [1, 2], "to have 3 rows"),
        (x, [2], r"a size for each of 2 ranks.*minlength=2"),
        (x, [3, -1], "not negative"),
        (x, torch.ones(2), "an integer for each rank"),
        (x, 2, "an integer for each rank"),
        (x.sum(), [1, 1], r"got the shape \(\)"),
        (x[:, :2], [1, 1], "shape"),
        (x.double(), [1, 1], "float64"),
    ):
        with pytest.raises((ValueError, pc.PtcollectError), match=message):
            pc.ragged_all_to_all(*((tree, sizes) if rank else (x, [1, 1])))
    assert pc.ragged_all_to_all(x, [1, 1])[1] == [1, 1]


def test_a_single_process_checks_its_sizes():
    with pytest.raises(ValueError, match="to have 3 rows"):
        pc.ragged_all_to_all(torch.ones(2), [3], group=ALONE)


def test_virtual_ranks_are_told_to_pad():
    with pytest.raises(pc.PipelineError, match="padding"):
        pc.vmap(lambda x: pc.ragged_all_to_all(x, [1, 1])[0])(torch.ones(2, 2))
