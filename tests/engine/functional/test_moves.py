"""`ppermute`, `all_to_all` and `axis_index`. The oracles are JAX's stored results, and plain indexing."""

import json
from pathlib import Path

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc
from tests.support.ranks import on_ranks

STORED = json.loads((Path(__file__).parent / "fixtures" / "jax_results.json").read_text())
PAIRS = {"ring": [(0, 1), (1, 2), (2, 0)], "one": [(2, 0)], "itself": [(1, 1), (0, 2)], "none": []}


def draw(*shape, dtype=torch.float64):
    return torch.randn(shape, dtype=dtype, generator=torch.Generator().manual_seed(0))


def permute_rows(rows, pairs):
    sources = {target: source for source, target in pairs}
    return torch.stack([rows[sources[r]] if r in sources else torch.zeros_like(rows[r]) for r in range(len(rows))])


def move_as_stored(x):
    results = {"ppermute": pc.ppermute(x, [(0, 2), (1, 1), (2, 0)])}
    for name in sorted(STORED["moves"].keys() - {"ppermute"}):
        split, concat, tiled = name.split()
        results[name] = pc.all_to_all(x, int(split), int(concat), tiled=tiled == "True")
    return results


def test_virtual_ranks_move_as_jax_does():
    results = pc.vmap(move_as_stored)(torch.tensor(STORED["blocks"]))
    assert {name: x.tolist() for name, x in results.items()} == STORED["moves"]


@on_ranks(3)
def test_real_ranks_move_as_jax_does(rank, n):
    results = move_as_stored(torch.tensor(STORED["blocks"][rank]))
    assert {name: x.tolist() for name, x in results.items()} == {name: x[rank] for name, x in STORED["moves"].items()}


def make_leaves(n):
    values = draw(n, n, 5)
    leaves = [
        values.bfloat16(),
        values.float().mT.contiguous().mT,
        values > 0,
        (values * 2**60).long(),
        values[:, :, :0],
    ]
    return [*leaves, draw(n, n, 2, dtype=torch.complex64).conj(), values.float()[:, :, 0]]


@on_ranks(3, pairs=list(PAIRS))
def test_ppermute_copies_any_dtype_exactly(rank, n, pairs):
    rows = [*make_leaves(n), draw(n)]
    expected = [permute_rows(each, PAIRS[pairs]) for each in rows]
    with pc.traffic() as sent:
        results = pc.ppermute({"leaves": [each[rank] for each in rows], "none": None}, PAIRS[pairs])
    torch.testing.assert_close(results, {"leaves": [each[rank] for each in expected], "none": None}, rtol=0, atol=0)
    sends = any(source == rank != target for source, target in PAIRS[pairs])
    assert sent.bytes == sends * sum(each[rank].nbytes for each in rows)
    torch.testing.assert_close(pc.vmap(pc.ppermute)(rows, perm=PAIRS[pairs]), expected, rtol=0, atol=0)


@on_ranks(1, 3)
def test_all_to_all_copies_any_dtype_exactly_into_new_storage(rank, n):
    rows = make_leaves(n)
    results = pc.all_to_all([each[rank] for each in rows], 0, 0)
    torch.testing.assert_close(results, [each[:, rank] for each in rows], rtol=0, atol=0)
    assert results[0].data_ptr() != rows[0][rank].data_ptr()


MOVES = {
    "ppermute": (
        lambda x, **options: pc.ppermute(x, PAIRS["itself"], **options),
        lambda x: permute_rows(x, PAIRS["itself"]),
    ),
    "all_to_all": (
        lambda x, **options: pc.all_to_all(x, -1, 0, tiled=True, **options),
        lambda x: torch.stack([torch.cat([each.chunk(3, -1)[rank] for each in x]) for rank in range(3)]),
    ),
}


@on_ranks(3, name=list(MOVES))
def test_derivatives_are_those_of_indexing(rank, n, name):
    (move, oracle), rows = MOVES[name], draw(n, 2, 6)
    weights = oracle(rows).cos() + 2
    expected = torch.func.grad(lambda x: (oracle(x * x).sin() * weights).sum())(rows)
    gradient = torch.func.grad(lambda x, weight: (move(x * x).sin() * weight).sum())
    torch.testing.assert_close(gradient(rows[rank], weights[rank]), expected[rank])
    torch.testing.assert_close(pc.vmap(gradient)(rows, weights), expected)
    own = rows[rank].clone().requires_grad_()
    (move(own * own, differentiable=True).sin() * weights[rank]).sum().backward()
    torch.testing.assert_close(own.grad, expected[rank])
    torch.testing.assert_close(torch.vmap(move)(torch.stack([rows[rank]] * 2))[1], oracle(rows)[rank])
    (without_flag,) = torch.autograd.grad((move(own * own).sin() * weights[rank]).sum(), own)
    torch.testing.assert_close(without_flag, expected[rank])


@on_ranks(3, name=list(MOVES), codec=["bf16", "sqrt8", "int4"])
def test_a_codec_shrinks_floats_and_has_the_derivative_of_the_identity(rank, n, name, codec):
    (move, oracle), large = MOVES[name], draw(n, 64, 48).float()
    rows = {"large": large, "small": 1e-6 * large[:, :1, :9], "counts": (1e9 * large[:, :1, :3]).long()}
    own = {path: each[rank] for path, each in rows.items()}
    with pc.traffic() as exact:
        move(own)
    with pc.traffic() as lossy:
        results = move(own, codec=codec)
    assert lossy.bytes <= 0.52 * exact.bytes
    for path, tolerance in {"large": 0.15, "small": 0.15, "counts": 0}.items():
        expected = oracle(rows[path])[rank].double()
        assert (results[path] - expected).norm() <= tolerance * expected.norm()
    virtual = pc.vmap(move)(rows, codec=codec)
    torch.testing.assert_close({path: each[rank] for path, each in virtual.items()}, results, rtol=0, atol=0)
    weights = oracle(large)
    gradient = torch.func.grad(lambda x: (move(x, codec=codec) * weights[rank]).sum())(large[rank])
    torch.testing.assert_close(gradient, torch.func.grad(lambda x: (oracle(x) * weights).sum())(large)[rank])


def locate(x, **options):
    indices = [pc.axis_index(axis, **options) for axis in (None, "a", "b", ("b", "a"))]
    return (
        torch.stack(indices),
        pc.ppermute(x, [(0, 1)], axis="a", **options),
        pc.all_to_all(x, 0, 0, axis="b", **options),
    )


@on_ranks(4)
def test_axes_of_a_mesh(rank, n):
    rows, (a, b) = draw(n, 2), divmod(rank, 2)
    expected = torch.tensor([rank, a, b, 2 * b + a]), rows[b] * a, rows[2 * a : 2 * a + 2, b]
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("a", "b"))
    torch.testing.assert_close(locate(rows[rank], group=mesh), expected, rtol=0, atol=0)
    torch.testing.assert_close(
        [x[rank] for x in pc.vmap(locate, axes={"a": 2, "b": 2})(rows)], expected, rtol=0, atol=0
    )


@on_ranks(2)
def test_ranks_with_different_pairs_or_dims_raise(rank, n):
    with pytest.raises(pc.TreeMismatchError, match="ppermute"):
        pc.ppermute(torch.ones(2), [(rank, 1 - rank)])
    with pytest.raises(pc.TreeMismatchError, match="all_to_all"):
        pc.all_to_all(torch.ones(2, 2), rank, 0)


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda x: pc.ppermute(x, [(0, 1), (0, 0)]), ValueError, "at most once"),
        (lambda x: pc.ppermute(x, [(0, 2)]), ValueError, r"from 0 to 1, got the pair \(0, 2\)"),
        (lambda x: pc.ppermute(x, "ranks"), ValueError, "expected pairs of ranks"),
        (lambda x: pc.ppermute(x, [], codec="randk"), pc.PipelineError, "same random numbers"),
        (lambda x: pc.all_to_all(x, 0, 0), ValueError, r"got the shape \(4, 3\); pass tiled=True"),
        (lambda x: pc.all_to_all(x, 1, 0, tiled=True), ValueError, "pad it"),
        (lambda x: pc.all_to_all(x, 0, 2, tiled=True), ValueError, "to have both dims"),
        (lambda x: pc.axis_index("ranks"), pc.PipelineError, "no dim 'ranks'"),
    ],
)
def test_bad_arguments_raise(call, error, message):
    with pytest.raises(error, match=message):
        pc.vmap(call)(torch.ones(2, 4, 3))


def test_a_simulated_stage_knows_its_index():
    add_index = pc.stateless(lambda x: x + pc.axis_index("node"))
    assert pc.simulate(add_index, [torch.tensor(0.0)] * 4, axes={"node": 2, "local": 2}).trees == [0, 0, 1, 1]
