"""`all_gather`: derivatives, unequal lengths, containers and errors. The oracles are torch's stack and cat."""

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc
from tests.support.ranks import on_ranks


@on_ranks(3, dtype=[torch.float32, torch.bfloat16, torch.complex64])
def test_backward_sends_as_much_as_forward(rank, n, dtype):
    def make_cotangents(sender):
        generator = torch.Generator().manual_seed(sender)
        return [torch.randint(200, (n, *leaf.shape), generator=generator).to(dtype) for leaf in leaves]

    leaves = [torch.ones(shape, dtype=dtype, requires_grad=True) for shape in ((50, 40), (), (0, 2))]
    with pc.traffic() as forward:
        gathered = pc.all_gather(leaves, differentiable=True)
    with pc.traffic() as backward:
        grads = torch.autograd.grad(gathered, leaves, make_cotangents(rank))
    assert backward.bytes == forward.bytes == (n - 1) * 2001 * dtype.itemsize
    for grad, *cotangents in zip(grads, *map(make_cotangents, range(n)), strict=True):
        assert torch.equal(grad, sum(each[rank].real.double() for each in cotangents).to(dtype))


def make_rows(rank, length):
    return torch.randn(2, length, dtype=torch.float64, generator=torch.Generator().manual_seed(rank)).t()


@on_ranks(1, 3)
def test_lengths_may_differ_by_rank_leaf_and_call(rank, n):
    for lengths in ((2, 0, 5), (0, 0, 0), (3, 3, 3)):
        trees = [(make_rows(r, lengths[r]), make_rows(r, r) > 0, torch.arange(r, 4)) for r in range(n)]
        expected = [torch.cat(column) for column in zip(*trees, strict=True)]
        gathered = pc.all_gather({"leaves": trees[rank], "none": None}, tiled=True)
        torch.testing.assert_close(gathered, {"leaves": expected, "none": None}, rtol=0, atol=0)
    assert not pc.all_gather(torch.nn.Parameter(make_rows(rank, rank)), tiled=True, differentiable=False).requires_grad


def compute_loss(rows, rank):
    return (rows.cumsum(0) * (1 + rank)).sin().sum()


def compute_grads(parts):
    return torch.func.grad(lambda xs: sum(compute_loss(torch.cat(xs), rank) for rank in range(len(xs))))(parts)


@on_ranks(3, lengths=[(2, 0, 5), (0, 0, 0)])
def test_tiled_all_gather_gradients_match_a_single_process(rank, n, lengths):
    def gather(x):
        return pc.all_gather(x, tiled=True, differentiable=True)

    parts = [make_rows(*pair) for pair in enumerate(lengths)]
    own, expected = parts[rank], compute_grads(parts)[rank]
    torch.testing.assert_close(torch.func.grad(lambda x: compute_loss(gather(x), rank))(own), expected)
    torch.testing.assert_close(torch.func.vmap(gather)(torch.stack([own, -own]))[1], -torch.cat(parts))
    compute_loss(gather(own.requires_grad_(rank != 1)), rank).backward()  # rank 1 has an empty placeholder
    torch.testing.assert_close(own.grad, None if rank == 1 else expected)


def test_tiled_all_gather_gradients_are_correct_under_vmap():
    parts = [make_rows(rank, 4) for rank in range(3)]
    grad = torch.func.grad(lambda x, rank: compute_loss(pc.all_gather(x, tiled=True), rank))
    torch.testing.assert_close(list(pc.vmap(grad)(torch.stack(parts), torch.arange(3))), compute_grads(parts))


@on_ranks(4)
def test_tiled_all_gather_runs_along_one_mesh_axis(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))
    own = torch.full((rank,), float(rank), requires_grad=True)
    rows = pc.all_gather(own, group=mesh, axis="node", tiled=True, differentiable=True)
    assert rows.tolist() == [[2, 2], [1, 3, 3, 3]][rank % 2]
    (rows.sum() * 10**rank).backward()
    assert own.grad.tolist() == [[101, 1010][rank % 2]] * rank


@on_ranks(2, differentiable=[False, True])
def test_the_fixes_suggested_by_shape_mismatch_errors_work(rank, n, differentiable):
    def gather(score, **options):
        return pc.all_gather({"score": score}, differentiable=differentiable, **options)["score"].tolist()

    with pytest.raises(pc.TreeMismatchError, match=r"rank 0 has \(0,\) float32, rank 1 has \(1,\).*pass tiled=True"):
        gather(torch.ones(rank))
    for tiled in (False, True):
        with pytest.raises(pc.TreeMismatchError, match=r"'score' is None on rank 0.*zeros, or with tiled=True one of"):
            gather(torch.ones(1) if rank else None, tiled=tiled)
    assert gather(torch.ones(1) if rank else torch.zeros(1)) == [[0], [1]]
    assert gather(torch.ones(rank), tiled=True) == [1]
    for scalar in (rank, torch.tensor(rank)):
        with pytest.raises(ValueError, match=r"'score' is a scalar.*torch.as_tensor\(x\).reshape\(1\)"):
            gather(scalar, tiled=True)
        assert gather(torch.as_tensor(scalar).reshape(1), tiled=True) == [0, 1]


@on_ranks(2)
def test_tiled_all_gather_requires_inputs_to_match_except_in_dim_0(rank, n):
    own = {"x": torch.ones(4, 2)}
    for other, message in [
        ({"x": torch.ones(1, 3)}, r"rank 0 has \(\*, 2\) float32, rank 1 has \(\*, 3\) float32.*dtypes$"),
        ({"x": torch.ones(())}, r"rank 1 has \(\) float32"),
        ({"x": 0.0}, "rank 1 has a Python float"),
        ({"y": torch.ones(4, 2)}, "rank 1 has no such leaf"),
    ]:
        with pytest.raises(pc.TreeMismatchError, match=message):
            pc.all_gather(other if rank else own, tiled=True)
    with pytest.raises(TypeError if rank else pc.PeerLostError, match="leaf 'x': expected a torch"):
        pc.all_gather({"x": "text"} if rank else own, tiled=True)
    with pytest.raises(pc.TreeMismatchError, match=r"all_gather\(\), rank 1 has all_gather\(tiled=True\)"):
        pc.all_gather(own, tiled=bool(rank))
    assert pc.all_gather(torch.tensor([rank]), tiled=True).tolist() == [0, 1]


@on_ranks(2, size=[2, 3], tiled=[False, True])
def test_a_tensordict_gets_the_batch_size_of_stack_or_cat(rank, n, size, tiled):
    from tensordict import TensorDict

    rewards = [torch.full((size + each * tiled, 2, 2), float(each)) for each in range(n)]
    rollouts = [TensorDict({"x": x, "next": TensorDict({"x": -x}, x.shape[:2])}, x.shape[:1]) for x in rewards]
    for rollout in rollouts:
        rollout.names = ["env"]
    (gathered,) = pc.all_gather([rollouts[rank]], tiled=tiled)
    expected = (torch.cat if tiled else torch.stack)(rollouts)
    assert (gathered.shape, gathered["next"].shape) == (expected.shape, expected["next"].shape)
    assert gathered.names == (["env"] if tiled else [None, "env"])
    assert (gathered == expected).all()


@on_ranks(2)
def test_a_lazy_stack_is_gathered_item_by_item(rank, n):
    from tensordict import TensorDict, lazy_stack

    agents = lazy_stack([TensorDict({"x": torch.tensor([10 * rank + index])}, [1]) for index in range(3)])
    assert pc.all_gather(TensorDict({"agents": agents}, [3]))["agents"][2]["x"].tolist() == [[2], [12]]


@on_ranks(2, tiled=[False, True])
def test_float16_leaves_are_gathered_under_bfloat16_autocast(rank, n, tiled):
    leaves = [torch.full((1 + sender * tiled, 2), 1.0 + sender, dtype=torch.float16) for sender in range(n)]
    batch, own = torch.arange(6.0).view(2, 3).half(), leaves[rank].clone().requires_grad_()
    with torch.autocast("cpu", torch.bfloat16):
        gathered = pc.all_gather(leaves[rank], tiled=tiled)
        total = pc.all_gather(own, tiled=tiled, differentiable=True).sum()
        virtual = pc.vmap(lambda row: pc.all_gather(row, tiled=tiled))(batch)
    with torch.autocast("cpu", torch.bfloat16, enabled=not tiled):  # torch's own backward of unbind fails there
        total.backward()
    torch.testing.assert_close(gathered, torch.cat(leaves) if tiled else torch.stack(leaves))
    torch.testing.assert_close(own.grad, torch.full_like(own, n))
    torch.testing.assert_close(virtual[0], batch.flatten() if tiled else batch)
