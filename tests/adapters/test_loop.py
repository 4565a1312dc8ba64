"""`sync_grads` and `sync_params` on real ranks, against a loop over a list of ranks in float64."""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor
from torch.testing._internal.two_tensor import TwoTensor

import ptcollect as pc
from ptcollect.parameters.buffers import with_buffers
from tests.support import oracle
from tests.support.ddp_and_loop import (
    CLIPPED,
    FUSE,
    MOMENTUM,
    RESIDUALS,
    RING,
    Boom,
    Branches,
    Crossed,
    averaging,
    batch,
    fused,
    gradients,
    right,
    same,
    seeded,
    squares,
)
from tests.support.ranks import on_ranks
from tests.support.tables import PIPELINES

SYNCS: Sequence[Callable[..., Any]] = (pc.sync_grads, pc.sync_params)


# Parameters ---------------------------------------------------------------------------------------------------------


def parameters(rank: int, step: int = 0, dtype: torch.dtype = torch.float32) -> dict[str, nn.Parameter]:
    """The same values on every rank, with gradients that differ; one is strided, one has no dims."""
    params = {
        "b.10": nn.Parameter(batch(1, 0, 3, 4, dtype=dtype)),
        "b.2": nn.Parameter(batch(2, 0, 5, dtype=dtype)),
        "a": nn.Parameter(batch(3, 0, dtype=dtype)),
        "t": nn.Parameter(batch(4, 0, 2, 3, dtype=dtype).T),
    }
    for i, p in enumerate(params.values()):
        p.grad = torch.empty_like(p).copy_(batch(10 * step + i + 5, rank, *p.shape, dtype=dtype))
    return params


def places(params: Mapping[str, Tensor]) -> dict[str, Any]:
    """Which tensor objects and memory the gradients are."""
    return {name: p.grad is not None and (id(p.grad), p.grad.data_ptr(), p.grad.stride()) for name, p in params.items()}


class Net(nn.Module):
    """Parameters and buffers of several dtypes, one frozen."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(4, 6)
        self.norm = nn.BatchNorm1d(6)  # has an integer buffer without dims
        self.frozen = nn.Parameter(torch.ones(3), requires_grad=False)
        self.low = nn.Parameter(torch.ones(5, dtype=torch.bfloat16))

    def forward(self, x: Tensor) -> Tensor:
        return self.norm(self.linear(x)) * self.low.float().sum()


def everyone(value: Any) -> list[Any]:
    """`value` of every rank."""
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


FORMS: dict[str, Callable[[dict[str, Any]], Any]] = {
    "dict": lambda params: params,
    "list": lambda params: list(params.values()),
    "tuple": lambda params: tuple(params.values()),
    "iterator": lambda params: iter(params.values()),
    "pairs": lambda params: list(params.items()),
    "iterator of pairs": lambda params: iter(params.items()),
    "module": lambda params: nn.ParameterDict({name.replace(".", "-"): p for name, p in params.items()}),
    "named_parameters": lambda params: nn.ParameterList(params.values()).named_parameters(),
    "parameters": lambda params: nn.ParameterList(params.values()).parameters(),
}


# sync_grads ---------------------------------------------------------------------------------------------------------


@on_ranks(form=FORMS, donate=(False, True))
def test_gradients_become_means_in_place(rank: int, n: int, form: str, donate: bool):
    params = parameters(rank)
    raw, before = gradients(params), places(params)
    values = {name: p.detach().clone() for name, p in params.items()}
    state = pc.sync_grads(RING.pipeline, FORMS[form](params), donate=donate)
    assert state == {}, state
    right(gradients(params), RING, raw, form)
    assert places(params) == before, "not the same tensors"
    same({name: p.detach() for name, p in params.items()}, values, "parameters")
    assert all(p.requires_grad and not p.grad.requires_grad for p in params.values())


@on_ranks()
def test_every_pipeline_of_the_table(rank: int, n: int):
    for row, donate in zip(PIPELINES, itertools.cycle((False, True)), strict=False):
        if row.ranks <= n:
            params = parameters(rank)
            raw, before = gradients(params), places(params)
            pc.sync_grads(row.pipeline, params, donate=donate, group=row.group(n))
            right(gradients(params), row, raw, row.id)
            assert places(params) == before, f"{row.id}: not the same tensors"
            expected = row.simulate(everyone(raw)).trees[rank]
            if "all_reduce" not in row.id:  # to rounding only
                same(gradients(params), expected, f"{row.id} and the simulator")


@on_ranks(form=("dict", "list", "module"))
def test_state_is_threaded_by_name(rank: int, n: int, form: str):
    names = {
        "dict": ["b.10", "b.2", "a", "t"],
        "list": ["0", "1", "2", "3"],
        "module": ["b-10", "b-2", "a", "t"],
    }[form]
    state: Any = None
    momenta = [torch.zeros(())] * 4
    for step in range(4):
        params = parameters(rank, step)
        raw = everyone(list(gradients(params).values()))
        kept = copy.deepcopy(state)
        new = pc.sync_grads(MOMENTUM.pipeline, FORMS[form](params), state)
        if state is not None:
            assert state["step"] == kept["step"], "the old state changed"
            same(state["momentum"]["m"], kept["momentum"]["m"], "the old state")
        state = new
        assert state["step"] == step + 1
        assert sorted(state["momentum"]["m"]) == sorted(names)
        for i, p in enumerate(params.values()):
            momenta[i] = 0.5 * momenta[i] + torch.stack([grads[i].double() for grads in raw]).mean(0)
            largest = max(float(grads[i].abs().max()) for grads in raw)
            off = float((p.grad - momenta[i]).abs().max())
            assert off <= 20 * n * oracle.eps(torch.float32) * (1 + largest), f"step {step}, {names[i]}: off by {off}"


@on_ranks()
def test_one_that_is_missing_on_some_ranks_counts_as_zeros(rank: int, n: int):
    params = parameters(rank)
    params["none"] = nn.Parameter(torch.ones(2))
    if rank != 1:
        params["t"].grad = None
    if rank == 0:
        params["a"].grad = None
    raw, before = gradients(params), places(params)
    with pytest.raises(pc.TreeMismatchError, match=r"'a' is None.*rank 0.*rank 1.*missing=\"zeros\""):
        pc.sync_grads(RING.pipeline, params, missing="error")
    same(gradients(params), raw, "after the error")
    assert places(params) == before
    pc.sync_grads(RING.pipeline, params)
    right(gradients(params), RING, raw, "missing")
    for name, p in params.items():
        assert not before[name] or places(params)[name] == before[name], f"{name}: not the same tensor"
        assert p.grad is None or (p.grad.dtype == p.dtype and p.grad.shape == p.shape)
    assert params["none"].grad is None
    mine = [params["t"].grad.data_ptr(), params["a"].grad.data_ptr()]
    pc.sync_grads(RING.pipeline, params)  # and now it is the gradient, in place
    assert [params["t"].grad.data_ptr(), params["a"].grad.data_ptr()] == mine
    for p in params.values():
        p.grad = None
    assert pc.sync_grads(RING.pipeline, params) == {}
    assert all(p.grad is None for p in params.values())


@on_ranks(2)
def test_frozen_weights_in_a_format_of_their_own(rank: int, n: int):
    # As 4-bit weights under LoRA: they take no part, and cannot be compared as numbers.
    model = nn.Linear(3, 2)
    frozen = TwoTensor(torch.ones(2), torch.ones(2))
    model.base = nn.Parameter(frozen, requires_grad=False)
    pc.sync_params(pc.broadcast(), model)
    for way in ("sync_grads", "overlap"):
        model.zero_grad()
        handle = pc.overlap(pc.ring_reduce(), model) if way == "overlap" else None
        model(torch.full((1, 3), float(rank))).sum().backward()
        if handle is None:
            pc.sync_grads(pc.ring_reduce(), model)
        else:
            handle.wait()
        assert model.weight.grad.tolist() == [[0.5] * 3] * 2
    run = pc.sync_params(pc.chain(pc.compress("bf16"), pc.all_to_all_avg()), nn.BatchNorm1d(2))
    assert run == {}


@on_ranks(2)
def test_a_frozen_copy_is_averaged_as_a_whole(rank: int, n: int):
    model = nn.Sequential(nn.Linear(1, 1, bias=False), nn.BatchNorm1d(1))
    nn.init.constant_(model[0].weight, 10.0 * rank)
    pc.sync_params(pc.ring_reduce(), model.requires_grad_(False))
    assert model[0].weight.item() == 5.0


def test_who_counts_for_nothing_may_bring_nan():
    # As the mean of a loss over no tokens is.
    run = pc.simulate(pc.ring_reduce(), [torch.ones(1), torch.full((1,), math.nan)], weights=[1, 0])
    assert [tree.item() for tree in run.trees] == [1.0, 1.0]


def test_buffers_are_averaged_as_they_are():
    # Frequencies of rotary embeddings, rounded to bf16, are radians off at position 4096.
    sync = with_buffers(pc.chain(pc.compress("bf16"), pc.all_to_all_avg()), ["frequencies"])
    tree = {"w": torch.tensor([1.001]), "frequencies": torch.tensor([1.001])}
    got = pc.simulate(sync, [tree] * 2).trees[0]
    assert got["frequencies"].equal(tree["frequencies"])
    assert got["w"].item() == 1.0


@pytest.mark.parametrize(
    ("sync", "expected"),
    [
        (
            pc.partition({"own.*": pc.scale(1.0), "*": pc.chain(pc.compress("bf16"), pc.ring_reduce(axis="local"))}),
            None,
        ),
        (pc.chain(pc.compress("bf16"), pc.ring_reduce(axis="local"), pc.gossip_avg("complete", axis="node")), 1.5),
        (pc.local_sgd(1)(pc.chain(pc.ring_reduce(axis="local"), pc.gossip_avg("complete", axis="node"))), 1.5),
    ],
    ids=repr,
)
def test_buffers_are_averaged_where_parameters_are(sync: pc.Pipeline, expected: float | None):
    trees = [
        {"w": torch.ones(1), "own.mean": torch.tensor([r]), "bn.mean": torch.tensor([r])} for r in (0.0, 1.0, 2.0, 3.0)
    ]
    run = pc.simulate(with_buffers(sync, ["bn.mean", "own.mean"]), trees, axes={"node": 2, "local": 2})
    got = {path: [tree[path].item() for tree in run.trees] for path in ("bn.mean", "own.mean")}
    assert got["bn.mean"] == ([expected] * 4 if expected else [0.5, 0.5, 2.5, 2.5])
    assert got["own.mean"] == ([expected] * 4 if expected else [0, 1, 2, 3])


def test_gossip_of_some_leaves_is_not_for_all_buffers():
    sync = pc.local_sgd(1)(pc.partition({"emb.*": pc.gossip_avg("ring"), "*": pc.ring_reduce()}))
    run = pc.simulate(
        with_buffers(sync, ["mean"]), [{"w": torch.ones(1), "mean": torch.tensor([float(r)])} for r in range(4)]
    )
    assert [tree["mean"].item() for tree in run.trees] == [1.5] * 4


def test_an_infinite_buffer_that_stays_is_no_overflow():
    rounds = pc.chain(pc.diloco(1), pc.ring_reduce())
    sync = with_buffers(pc.partition({"own.*": pc.chain(), "*": rounds}), ["own.mask"])
    tree = {"w": torch.ones(1), "own.mask": torch.tensor([0.0, -torch.inf])}
    got = pc.simulate(sync, [tree] * 2, [sync.init(tree)] * 2).trees[0]
    assert oracle.same_bits(got, tree)


def test_maps_come_before_weights_whatever_buffers_there_are():
    sync = with_buffers(pc.chain(pc.clip_by_value(1.0), pc.compress("bf16"), pc.all_to_all_avg()), ["mean"])
    tree = {"w": torch.tensor([3.0]), "mean": torch.tensor([5.0])}
    assert pc.simulate(sync, [tree] * 2, weights=[1, 3]).trees[0] == {
        "w": torch.tensor([1.0]),
        "mean": torch.tensor([5.0]),
    }


@on_ranks(2, check=("first", "off"))
def test_heads_that_take_turns_are_not_mixed_up(rank: int, n: int, check: str):
    model = nn.ModuleDict({"a": nn.Linear(2, 1, bias=False), "b": nn.Linear(2, 1, bias=False)})
    pc.sync_params(pc.broadcast(), model)
    for heads in ("aa", "ab"):
        model.zero_grad()
        (model[heads[rank]].weight * 10.0**rank).sum().backward()
        pc.sync_grads(pc.chain(pc.bucketize(), pc.ring_reduce()), model, check=check)  # type: ignore[arg-type]
    means = {name: head.weight.grad for name, head in model.items()}
    assert {name: None if grad is None else grad.tolist() for name, grad in means.items()} == {
        "a": [[0.5, 0.5]],
        "b": [[5.0, 5.0]],
    }


@on_ranks(4)
def test_a_replica_without_gradients_clips_shards_as_the_others_do(rank: int, n: int):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
    p = nn.Parameter(distribute_tensor(torch.zeros(8), mesh["tensor"], [Shard(0)]))
    sync = pc.chain(pc.bucketize(), pc.ring_reduce(axis="data"), pc.clip_by_global_norm(1.0))
    for out_of_data in (False, True, True):
        p.grad = None
        if rank < 2 or not out_of_data:
            p.grad = distribute_tensor(torch.full((8,), 3.0), mesh["tensor"], [Shard(0)])
        pc.sync_grads(sync, {"p": p}, group=mesh, weight=float(p.grad is not None))
        assert torch.allclose(p.grad.to_local(), torch.full((4,), 8**-0.5))  # type: ignore[union-attr]


@on_ranks(2)
def test_parameters_are_compared_when_they_are_new(rank: int, n: int):
    params = {name: nn.Parameter(torch.full((2,), float(rank * (name == "odd")))) for name in ("body", "head", "odd")}

    def compared(*names: str) -> int:
        with pc.traffic() as sent:
            pc.sync_grads(pc.ring_reduce(), {name: params[name] for name in names})
        return sent.agreement_bytes

    for p in params.values():
        p.grad = torch.ones(2)
    first = compared("body", "head")
    assert compared("body") == compared("body", "head") == compared("head", "body") < first
    with pytest.raises(pc.TreeMismatchError, match="'odd' has other values on rank 1"):
        compared("body", "odd")


@on_ranks()
def test_what_requires_no_gradient_is_left_out(rank: int, n: int):
    params = parameters(rank)
    params["b.2"].requires_grad_(False)
    params["a"].requires_grad_(False)
    params["a"].grad = None
    raw = gradients(params)
    state = pc.sync_grads(MOMENTUM.pipeline, params, None)
    assert sorted(state["momentum"]["m"]) == ["b.10", "t"]
    assert oracle.same_bits(params["b.2"].grad, raw["b.2"])
    assert params["a"].grad is None
    listed = pc.sync_grads(MOMENTUM.pipeline, list(params.values()), None)
    assert sorted(listed["momentum"]["m"]) == ["0", "3"]  # places in the list that was given


FRAGILE = {
    "before": pc.chain(pc.stateless(fused), pc.bucketize(256), pc.ring_reduce()),
    "after": pc.chain(pc.bucketize(256), pc.ring_reduce(), pc.stateless(fused)),
}


@on_ranks(where=FRAGILE)
def test_gradients_are_what_they_were_after_an_error(rank: int, n: int, where: str):
    params = parameters(rank)
    raw, before = gradients(params), places(params)
    if rank == n - 1:
        FUSE["left"] = 1
        with pytest.raises(Boom, match="the fuse blew"):
            pc.sync_grads(FRAGILE[where], params)
        same(gradients(params), raw, "after the error")
    elif where == "before":
        with pytest.raises(pc.PeerLostError, match=f"rank {n - 1} failed: Boom: the fuse blew"):
            pc.sync_grads(FRAGILE[where], params)
        same(gradients(params), raw, "after the error")
    else:
        pc.sync_grads(FRAGILE[where], params)
    if where == "after":
        params = parameters(rank)
        before = places(params)
        with pytest.raises(pc.PeerLostError, match=f"previous call failed on rank {n - 1}"):
            pc.sync_grads(FRAGILE[where], params)
        same(gradients(params), raw, "after the error that tells of the error")
    assert places(params) == before
    pc.sync_grads(FRAGILE[where], params)
    right(gradients(params), RING, raw, "the next call")


@on_ranks()
def test_gradients_are_what_they_were_after_a_mismatch(rank: int, n: int):
    params = parameters(rank)
    if rank == 1:
        params["b.2"] = nn.Parameter(torch.zeros(6))
        params["b.2"].grad = torch.ones(6)
    raw, before = gradients(params), places(params)
    state = MOMENTUM.pipeline.init(params)
    with pytest.raises(pc.TreeMismatchError, match=r"'b\.2'.*rank 0 has \(5,\).*rank 1 has \(6,\)"):
        pc.sync_grads(MOMENTUM.pipeline, params, state)
    same(gradients(params), raw, "after the error")
    assert places(params) == before
    assert state["step"] == 0
    with pytest.raises(pc.TreeMismatchError, match=r"'b\.2'"):
        pc.sync_grads(RING.pipeline, params)
    same(gradients(params), raw, "after the error")


@on_ranks()
def test_a_sparse_gradient_is_named(rank: int, n: int):
    torch.manual_seed(0)
    embedding = nn.Embedding(4, 2, sparse=True)
    linear = nn.Linear(2, 2)
    linear(embedding(torch.tensor([rank % 4]))).sum().backward()
    params = {**{f"linear.{name}": p for name, p in linear.named_parameters()}, "embedding.weight": embedding.weight}
    raw = gradients(linear)
    with pytest.raises(TypeError, match=r"'embedding\.weight'.*sparse"):
        pc.sync_grads(RING.pipeline, params)
    same(gradients(linear), raw, "after the error")
    assert embedding.weight.grad.is_sparse
    pc.sync_grads(RING.pipeline, linear)
    right(gradients(linear), RING, raw, "the next call")


@on_ranks()
def test_gradients_that_repeat_memory(rank: int, n: int):
    params = parameters(rank)
    params["b.2"].grad = torch.full((1,), 1.0 + rank).expand(5)
    params["t"].grad = torch.arange(2.0).add(rank).expand(3, 2)
    raw = gradients(params)
    try:
        pc.sync_grads(RING.pipeline, params)
    except Exception:
        same(gradients(params), raw, "after the error")
        raise
    right(gradients(params), RING, raw, "expanded")


@on_ranks()
def test_all_ranks_refuse_state_of_another_pipeline(rank: int, n: int):
    params = parameters(rank)
    raw = gradients(params)
    for sync in SYNCS:
        with pytest.raises(pc.PipelineError, match=r"expected the keys \['step', 'momentum'\], got \['step'\]"):
            sync(MOMENTUM.pipeline, params, {"step": 1})
        # On one rank only: the others hear of it.
        state = MOMENTUM.pipeline.init(params) if rank else {}
        error, says = (pc.PeerLostError, "rank 0.*got \\[\\]") if rank else (pc.PipelineError, "was given no state")
        with pytest.raises(error, match=says):
            sync(MOMENTUM.pipeline, params, state)
    same(gradients(params), raw, "after the errors")
    pc.sync_grads(MOMENTUM.pipeline, params, MOMENTUM.pipeline.init(params))
    right(gradients(params), RING, raw, "the next call")


@on_ranks(2)
def test_one_gradient_of_two_parameters(rank: int, n: int):
    for donate in (False, True):
        shared = torch.full((3,), 1.0 + rank)
        params = [nn.Parameter(torch.zeros(3)) for _ in range(2)]
        for p in params:
            p.grad = shared
        pc.sync_grads(RING.pipeline, params, donate=donate)
        assert all(p.grad is shared for p in params)
        assert shared.tolist() == [1.5, 1.5, 1.5]


@on_ranks()
def test_options_are_passed_on(rank: int, n: int):
    params = parameters(rank)
    raw = gradients(params)
    weights = [float(r + 1) for r in range(n)]
    pc.sync_grads(RING.pipeline, params, weight=weights[rank])
    expected = pc.simulate(RING.pipeline, everyone(raw), weights=weights).trees[rank]
    same(gradients(params), expected, "weights")
    groups = [dist.new_group([r for r in range(n) if r % 2 == side]) for side in (0, 1)]
    params = parameters(rank)
    pc.sync_grads(CLIPPED.pipeline, params, group=groups[rank % 2])
    right(gradients(params), CLIPPED, raw, "group", groups[rank % 2])


@on_ranks(dtype=(torch.float64, torch.float32))
def test_training_equals_one_process_on_all_data(rank: int, n: int, dtype: torch.dtype):
    model, whole = seeded(Crossed).to(dtype), seeded(Crossed).to(torch.float64)
    for step in range(6):
        for each in (model, whole):
            each.zero_grad()
        squares(batch(step, rank, 3, 4, dtype=dtype))(model)
        pc.sync_grads(RING.pipeline, model)
        for each_rank in range(n):
            x = batch(step, each_rank, 3, 4, dtype=dtype).double()
            (whole(x).pow(2).sum() / n).backward()
        with torch.no_grad():
            for p in (*model.parameters(), *whole.parameters()):
                p -= 0.02 * p.grad
    bound = 1e-12 if dtype == torch.float64 else 1e-3
    for p, q in zip(model.parameters(), whole.parameters(), strict=True):
        assert float((p - q).detach().abs().max()) <= bound
    values = everyone({name: p.detach() for name, p in model.named_parameters()})
    for other in values:
        same(other, values[0], "replicas")


# sync_params --------------------------------------------------------------------------------------------------------


def diverged(rank: int) -> Net:
    """A model that differs from rank to rank, buffers too."""
    torch.manual_seed(rank)
    net = Net()
    net(batch(0, rank, 8, 4))
    for _ in range(rank):
        net(batch(1, rank, 8, 4))
    with torch.no_grad():
        for i, p in enumerate(net.parameters()):
            p += batch(20 + i, rank, *p.shape).to(p.dtype)
    return net


@on_ranks(root=(0, 1), donate=(False, True))
def test_broadcast_makes_replicas_equal(rank: int, n: int, root: int, donate: bool):
    net = diverged(rank)
    net.linear.weight.grad = torch.full((6, 4), float(rank))
    before = {name: (id(p), p.data_ptr(), p.requires_grad) for name, p in net.named_parameters()}
    net.register_buffer("mask", torch.arange(4) > rank)
    sources = everyone(copy.deepcopy(net.state_dict()))
    assert pc.sync_params(pc.broadcast(root), net, donate=donate) == {}
    for name, value in net.state_dict().items():  # frozen ones and counters too
        assert oracle.same_bits(value, sources[root][name]), f"{name!r}: {value}, expected {sources[root][name]}"
    assert before == {name: (id(p), p.data_ptr(), p.requires_grad) for name, p in net.named_parameters()}
    assert bool((net.linear.weight.grad == rank).all()), "gradients are no parameters"
    with torch.no_grad():
        net.norm.weight += rank != root
    pc.sync_params(pc.broadcast(root), net.state_dict(), donate=donate)
    for name, value in net.state_dict().items():
        assert oracle.same_bits(value, sources[root][name]), f"{name!r}: {value}, expected {sources[root][name]}"
    assert int(net.norm.num_batches_tracked) == root + 1
    net(batch(0, rank, 8, 4)).sum().backward()  # still a model that trains


@on_ranks(donate=(False, True))
def test_parameters_are_averaged_in_place(rank: int, n: int, donate: bool):
    net = diverged(rank)
    del net.low
    start = copy.deepcopy(net.state_dict())
    raw = {name: value for name, value in start.items() if name not in ("frozen", "norm.num_batches_tracked")}
    before = {name: (id(p), p.data_ptr(), p.requires_grad) for name, p in net.named_parameters()}
    pc.sync_params(RING.pipeline, net, donate=donate)
    right({name: net.state_dict()[name] for name in raw}, RING, raw, "average")  # running statistics are among them
    for name in start.keys() - raw.keys():
        assert oracle.same_bits(net.state_dict()[name], start[name]), f"{name!r} is not trained"
    assert before == {name: (id(p), p.data_ptr(), p.requires_grad) for name, p in net.named_parameters()}
    assert not net.frozen.requires_grad


@on_ranks()
def test_parameters_are_averaged_by_every_consensus_pipeline(rank: int, n: int):
    rows = [row for row in PIPELINES if row.pipeline.consensus and row.ranks <= n and not row.mesh]
    for part in ("compress", "bucketize", "ring_reduce", "all_to_all_avg", "all_gather_avg", "all_reduce", "clip"):
        assert any(part in row.id for row in rows), f"the table has lost {part}"
    for row, donate in zip(rows, itertools.cycle((False, True)), strict=False):
        params = {name: p.detach() + batch(40, rank, *p.shape) for name, p in parameters(0).items()}
        raw = {name: p.clone() for name, p in params.items()}
        before = {name: (p.data_ptr(), p.stride()) for name, p in params.items()}
        assert pc.sync_params(row.pipeline, params, donate=donate) == {}
        right(params, row, raw, row.id)
        assert before == {name: (p.data_ptr(), p.stride()) for name, p in params.items()}, f"{row.id}: not in place"
        for other in everyone(params):
            same(other, params, f"{row.id}: replicas")


@on_ranks()
def test_what_int8_drops_of_parameters_is_booked(rank: int, n: int):
    params = {"w": batch(41, rank, 300)}
    total = torch.stack([other["w"].double() for other in everyone(params)]).sum(0)
    state = pc.sync_params(RESIDUALS.pipeline, params, None)
    kept_back = torch.stack(everyone(state["error_feedback"]["residual"]["w"].double())).sum(0)
    assert float(kept_back.abs().max()) > 1e-3, "int8 drops something of these"
    assert float((n * params["w"].double() + kept_back - total).abs().max()) <= 1e-5


@on_ranks()
def test_forms_of_parameters(rank: int, n: int):
    for form, make in FORMS.items():
        params = parameters(rank)
        with torch.no_grad():
            for p in params.values():
                p += rank
        raw = {name: p.detach().clone() for name, p in params.items()}
        pc.sync_params(RING.pipeline, make(params))
        right({name: p.detach() for name, p in params.items()}, RING, raw, form)


@on_ranks()
def test_state_of_parameters_is_threaded(rank: int, n: int):
    state: Any = None
    for step in range(3):
        params = {"w": torch.full((3,), float(rank + step))}
        state = pc.sync_params(MOMENTUM.pipeline, params, state)
        assert state["step"] == step + 1
    start = (n - 1) / 2
    expected = 0.5 * (0.5 * start + start + 1) + start + 2
    assert torch.allclose(params["w"], torch.full((3,), expected)), params


@on_ranks()
def test_running_statistics_have_no_momentum(rank: int, n: int):
    # An outer momentum drove variances below zero, and every evaluation after a round was NaN: flower#1060.
    sync = pc.chain(pc.diloco(3), pc.error_feedback(), pc.compress("int4"), pc.ring_reduce())
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 1))
    net[0].requires_grad_(False)
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    state = pc.sync_params(sync, net, None)
    assert state["step"] == 0
    assert state["diloco"]["anchor"].keys() == {"1.weight", "1.bias", "2.weight", "2.bias"}
    for step in range(9):
        optimizer.zero_grad()
        (net((1 + rank) * batch(step, rank, 8, 4)) - 1).square().mean().backward()
        optimizer.step()
        mean = torch.stack(everyone(net[1].running_var.double())).mean(0)
        state = pc.sync_params(sync, net, state)
        if step % 3 == 2:
            assert torch.allclose(net[1].running_var.double(), mean), f"step {step}"
            for other in everyone(net.state_dict()):
                same(other, net.state_dict(), "replicas after a round")


def test_a_list_of_modules_is_told_how_to_become_one():
    with pytest.raises(TypeError, match=r"got list with a Linear; for several modules write torch\.nn\.ModuleList"):
        pc.sync_grads(RING.pipeline, [nn.Linear(1, 1)])  # type: ignore[arg-type]


@on_ranks(2)
def test_a_child_may_hold_its_parent(rank: int, n: int):
    layer = nn.Linear(2, 1, bias=False)
    net = nn.Sequential(nn.Sequential(layer))
    net[0].insert(0, net)
    pc.overlap(RING.pipeline, net).remove()
    (layer(torch.ones(1, 2)) * 10.0**rank).backward()
    pc.sync_grads(RING.pipeline, net)
    assert layer.weight.grad.tolist() == [[5.5, 5.5]]


@on_ranks()
def test_what_a_first_call_finds_out(rank: int, n: int):
    torch.manual_seed(0)
    net = nn.Linear(4, 2)
    ddp = nn.parallel.DistributedDataParallel(net)
    ddp(batch(0, rank, 3, 4)).sum().backward()
    for model in (ddp, nn.Sequential(ddp)):  # as it is, and as trainers wrap it
        with pytest.raises(pc.PipelineError, match=r"(?s)DDP has averaged.*as_ddp_hook\(pipeline, ddp\)"):
            pc.sync_grads(RING.pipeline, model)
    with ddp.no_sync():
        ddp(batch(0, rank, 3, 4)).sum().backward()
    pc.sync_grads(RING.pipeline, ddp)
    for sync in SYNCS:
        with pytest.raises(pc.PipelineError, match=rf"(?s)was given no state.*state = {sync.__name__}\(pipeline"):
            sync(RESIDUALS.pipeline, net)
    with torch.no_grad():
        net.weight += rank  # ranks drift apart: found at the first call only, for it takes time
    pc.sync_grads(RING.pipeline, net)
    seeds = nn.Linear(4, 2)
    with torch.no_grad():
        seeds.bias += rank
    seeds(batch(0, rank, 3, 4)).sum().backward()
    with pytest.raises(pc.TreeMismatchError, match=r"'bias' has other values on rank 1.*broadcast\(\).*before opt"):
        pc.sync_grads(RING.pipeline, seeds)
    with pytest.raises(pc.TreeMismatchError, match=r"(?s)state = pc.sync_params\(pipeline, module, None\).*'bias' has"):
        pc.sync_params(pc.chain(pc.diloco(2), pc.ring_reduce()), seeds, None)
    pc.sync_params(pc.broadcast(), seeds)
    pc.sync_grads(RING.pipeline, seeds)


@on_ranks()
def test_parameters_are_what_they_were_after_an_error(rank: int, n: int):
    net = diverged(rank)
    before = copy.deepcopy(net.state_dict())
    if rank == 0:
        FUSE["left"] = 1
    with pytest.raises(Boom if rank == 0 else pc.PeerLostError, match="the fuse blew"):
        pc.sync_params(pc.chain(pc.stateless(fused), pc.broadcast()), net)
    same(net.state_dict(), before, "after the error")
    other = nn.Linear(3, 2 + (rank == 1))
    kept = copy.deepcopy(other.state_dict())
    with pytest.raises(pc.TreeMismatchError, match=r"'bias'.*\(2,\).*\(3,\)"):
        pc.sync_params(pc.broadcast(), other)
    same(other.state_dict(), kept, "after the mismatch")
    pc.sync_params(pc.broadcast(), net)
    replicas = everyone({name: p.detach() for name, p in net.named_parameters()})
    for replica in replicas:
        same(replica, replicas[0], "replicas")


@on_ranks()
def test_a_loop_that_starts_from_one_ranks_parameters(rank: int, n: int):
    torch.manual_seed(rank)
    model = Branches()
    pc.sync_params(pc.chain(pc.bucketize(), pc.broadcast(n - 1)), model)
    state: Any = None
    for step in range(4):
        model.zero_grad()
        squares(batch(step, rank, 3, 4), [0, 1 + (rank + step) % 3])(model)
        state = pc.sync_grads(CLIPPED.pipeline, model, state)
        with torch.no_grad():
            for p in model.parameters():
                if p.grad is not None:
                    p -= 0.1 * p.grad
    replicas = everyone({name: p.detach() for name, p in model.named_parameters()})
    torch.manual_seed(n - 1)
    start = dict(Branches().named_parameters())
    for replica in replicas:
        same(replica, replicas[0], "replicas")
        assert oracle.same_bits(replica["branches.4.weight"], start["branches.4.weight"].detach())
        assert not torch.equal(replica["branches.0.weight"], start["branches.0.weight"])


# Tests --------------------------------------------------------------------------------------------------------------


LOCAL = pc.clip_by_value(1.0)  # sends nothing, and so needs no ranks


@pytest.mark.parametrize("sync", SYNCS)
@pytest.mark.parametrize("params", [torch.ones(2), nn.Parameter(torch.ones(2)), None, 3])
def test_what_are_no_parameters_is_refused(sync: Callable[..., Any], params: Any):
    with pytest.raises(TypeError, match=rf"module\.parameters\(\).*got {type(params).__name__}"):
        sync(LOCAL, params)


@pytest.mark.parametrize("sync", SYNCS)
def test_options_are_checked(sync: Callable[..., Any]):
    with pytest.raises(TypeError, match="unknown option 'grop'"):
        sync(LOCAL, nn.Linear(1, 1), grop=None)
    with pytest.raises(ValueError, match='missing: expected "error" or "zeros"'):
        sync(LOCAL, nn.Linear(1, 1), missing="skip")


@dataclass(frozen=True, repr=False)
class descending(pc.Pipeline):
    """Meant for gradients."""

    works_on = "gradients"


def test_pipelines_for_the_other_are_refused():
    with pytest.raises(pc.PipelineError, match=r"averaging\(\).*works on parameters.*use sync_params"):
        pc.sync_grads(pc.chain(LOCAL, averaging()), nn.Linear(1, 1))
    with pytest.raises(pc.PipelineError, match=r"descending\(\).*works on gradients.*use sync_grads"):
        pc.sync_params(pc.chain(LOCAL, descending()), nn.Linear(1, 1))


@pytest.mark.parametrize("sync", SYNCS)
def test_state_of_another_pipeline_is_refused(sync: Callable[..., Any]):
    model = nn.Linear(1, 1)
    with pytest.raises(pc.PipelineError, match=r"expected the keys \[\]"):
        sync(LOCAL, model, {"step": 1})


def test_local_pipelines_need_no_group():
    model = nn.Linear(2, 1)
    model(torch.tensor([[3.0, 0.5]])).sum().backward()
    grad = model.weight.grad
    assert pc.sync_grads(LOCAL, model) == {}
    assert model.weight.grad is grad
    assert grad.tolist() == [[1.0, 0.5]]
    weight = model.weight
    assert pc.sync_params(pc.scale(0.0), model) == {}
    assert model.weight is weight
    assert weight.tolist() == [[0.0, 0.0]]
