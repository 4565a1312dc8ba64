"""Multi-process tests of `sync_grads`, compared with a float64 reference implementation."""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Mapping
from contextlib import nullcontext
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor
from torch.testing._internal.two_tensor import TwoTensor

import ptcollect as pc
from ptcollect.engine.distributed import engine
from ptcollect.transforms.parameters.buffers import with_buffers
from tests.adapters.loop_models import FORMS, SYNCS, parameters
from tests.support import oracle
from tests.support.ddp_and_loop import (
    CLIPPED,
    FUSE,
    MOMENTUM,
    RING,
    Boom,
    Crossed,
    batch,
    fused,
    gradients,
    right,
    same,
    seeded,
    squares,
)
from tests.support.gathering import gather_objects
from tests.support.ranks import in_turn, on_ranks
from tests.support.tables import PIPELINES


def describe_grad_storage(params: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return each gradient's object id, data pointer and strides, to check that updates are in place."""
    return {name: p.grad is not None and (id(p.grad), p.grad.data_ptr(), p.grad.stride()) for name, p in params.items()}


@on_ranks(form=FORMS, donate=in_turn([False, True]))
def test_gradients_become_means_in_place(rank: int, n: int, form: str, donate: bool):
    params = parameters(rank)
    raw, before = gradients(params), describe_grad_storage(params)
    values = {name: p.detach().clone() for name, p in params.items()}
    state = pc.sync_grads(RING.pipeline, FORMS[form](params), donate=donate)
    assert state == {}, state
    right(gradients(params), RING, raw, form)
    assert describe_grad_storage(params) == before, "not the same tensors"
    same({name: p.detach() for name, p in params.items()}, values, "parameters")
    assert all(p.requires_grad and not p.grad.requires_grad for p in params.values())


@on_ranks()
def test_sync_grads_matches_the_reference_and_the_simulator_for_a_range_of_pipelines(rank: int, n: int):
    for index, (row, donate) in enumerate(zip(PIPELINES[::2], itertools.cycle((False, True)), strict=False)):
        if n == max(2 + (index % 3 == 0), row.ranks):  # each on one number of ranks
            params = parameters(rank)
            raw, before = gradients(params), describe_grad_storage(params)
            pc.sync_grads(row.pipeline, params, donate=donate, group=row.group(n))
            right(gradients(params), row, raw, row.id)
            assert describe_grad_storage(params) == before, f"{row.id}: not the same tensors"
            expected = row.simulate(gather_objects(raw)).trees[rank]
            if "all_reduce" not in row.id:  # to rounding only
                same(gradients(params), expected, f"{row.id} and the simulator")


@on_ranks(form=("dict", "list", "module"))
def test_state_is_keyed_by_parameter_name_across_steps(rank: int, n: int, form: str):
    names = {
        "dict": ["b.10", "b.2", "a", "t"],
        "list": ["0", "1", "2", "3"],
        "module": ["b-10", "b-2", "a", "t"],
    }[form]
    state: Any = None
    momenta = [torch.zeros(())] * 4
    for step in range(4):
        params = parameters(rank, step)
        raw = gather_objects(list(gradients(params).values()))
        snapshot = copy.deepcopy(state)
        new = pc.sync_grads(MOMENTUM.pipeline, FORMS[form](params), state)
        if state is not None:
            assert state["step"] == snapshot["step"], "the old state changed"
            same(state["momentum"]["m"], snapshot["momentum"]["m"], "the old state")
        state = new
        assert state["step"] == step + 1
        assert sorted(state["momentum"]["m"]) == sorted(names)
        for i, p in enumerate(params.values()):
            momenta[i] = 0.5 * momenta[i] + torch.stack([grads[i].double() for grads in raw]).mean(0)
            largest = max(float(grads[i].abs().max()) for grads in raw)
            error = float((p.grad - momenta[i]).abs().max())
            assert error <= 20 * n * oracle.eps(torch.float32) * (1 + largest), (
                f"step {step}, {names[i]}: off by {error}"
            )


@on_ranks()
def test_gradient_missing_on_some_ranks_counts_as_zeros(rank: int, n: int):
    params = parameters(rank)
    params["none"] = nn.Parameter(torch.ones(2))
    if rank != 1:
        params["t"].grad = None
    if rank == 0:
        params["a"].grad = None
    raw, before = gradients(params), describe_grad_storage(params)
    with pytest.raises(pc.TreeMismatchError, match=r"'a' is None.*rank 0.*rank 1.*missing=\"zeros\""):
        pc.sync_grads(RING.pipeline, params, missing="error")
    same(gradients(params), raw, "after the error")
    assert describe_grad_storage(params) == before
    pc.sync_grads(RING.pipeline, params)
    right(gradients(params), RING, raw, "missing")
    for name, p in params.items():
        assert not before[name] or describe_grad_storage(params)[name] == before[name], f"{name}: not the same tensor"
        assert p.grad is None or (p.grad.dtype == p.dtype and p.grad.shape == p.shape)
    assert params["none"].grad is None
    addresses = [params["t"].grad.data_ptr(), params["a"].grad.data_ptr()]
    pc.sync_grads(RING.pipeline, params)  # the new gradients are now updated in place
    assert [params["t"].grad.data_ptr(), params["a"].grad.data_ptr()] == addresses
    for p in params.values():
        p.grad = None
    assert pc.sync_grads(RING.pipeline, params) == {}
    assert all(p.grad is None for p in params.values())


@on_ranks(2)
def test_frozen_tensor_subclass_weights_are_skipped(rank: int, n: int):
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
def test_sync_params_averages_a_fully_frozen_model(rank: int, n: int):
    model = nn.Sequential(nn.Linear(1, 1, bias=False), nn.BatchNorm1d(1))
    nn.init.constant_(model[0].weight, 10.0 * rank)
    pc.sync_params(pc.ring_reduce(), model.requires_grad_(False))
    assert model[0].weight.item() == 5.0


def test_nan_from_a_zero_weight_rank_is_ignored():
    # The mean loss over zero tokens is NaN.
    run = pc.simulate(pc.ring_reduce(), [torch.ones(1), torch.full((1,), math.nan)], weights=[1, 0])
    assert [tree.item() for tree in run.trees] == [1.0, 1.0]


def test_buffers_are_averaged_without_compression():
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
def test_buffers_are_averaged_over_the_same_ranks_as_parameters(sync: pc.Pipeline, expected: float | None):
    trees = [
        {"w": torch.ones(1), "own.mean": torch.tensor([r]), "bn.mean": torch.tensor([r])} for r in (0.0, 1.0, 2.0, 3.0)
    ]
    run = pc.simulate(with_buffers(sync, ["bn.mean", "own.mean"]), trees, axes={"node": 2, "local": 2})
    got = {path: [tree[path].item() for tree in run.trees] for path in ("bn.mean", "own.mean")}
    assert got["bn.mean"] == ([expected] * 4 if expected else [0.5, 0.5, 2.5, 2.5])
    assert got["own.mean"] == ([expected] * 4 if expected else [0, 1, 2, 3])


@pytest.mark.filterwarnings("ignore:partition. the rule .* is never used")
def test_buffers_get_the_global_mean_when_only_the_embeddings_use_gossip():
    sync = pc.local_sgd(1)(pc.partition({"emb.*": pc.gossip_avg("ring"), "*": pc.ring_reduce()}))
    run = pc.simulate(
        with_buffers(sync, ["mean"]), [{"w": torch.ones(1), "mean": torch.tensor([float(r)])} for r in range(4)]
    )
    assert [tree["mean"].item() for tree in run.trees] == [1.5] * 4


def test_infinite_rank_local_buffer_is_not_treated_as_an_overflow():
    rounds = pc.chain(pc.diloco(1), pc.ring_reduce())
    sync = with_buffers(pc.partition({"own.*": pc.chain(), "*": rounds}), ["own.mask"])
    tree = {"w": torch.ones(1), "own.mask": torch.tensor([0.0, -torch.inf])}
    got = pc.simulate(sync, [tree] * 2, [sync.init(tree)] * 2).trees[0]
    assert oracle.same_bits(got, tree)


def test_clipping_precedes_rank_weighting_and_skips_buffers():
    sync = with_buffers(pc.chain(pc.clip_by_value(1.0), pc.compress("bf16"), pc.all_to_all_avg()), ["mean"])
    tree = {"w": torch.tensor([3.0]), "mean": torch.tensor([5.0])}
    assert pc.simulate(sync, [tree] * 2, weights=[1, 3]).trees[0] == {
        "w": torch.tensor([1.0]),
        "mean": torch.tensor([5.0]),
    }


@on_ranks(2, check=("first", "off"))
def test_gradients_of_different_heads_on_different_ranks_are_not_mixed(rank: int, n: int, check: str):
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
def test_replica_without_gradients_still_clips_its_shards_by_the_global_norm(rank: int, n: int):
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
def test_parameters_are_compared_across_ranks_only_on_first_use(rank: int, n: int):
    params = {name: nn.Parameter(torch.full((2,), float(rank * (name == "odd")))) for name in ("body", "head", "odd")}

    def count_check_bytes(*names: str) -> int:
        with pc.traffic() as sent:
            pc.sync_grads(pc.ring_reduce(), {name: params[name] for name in names})
        return sent.agreement_bytes

    for p in params.values():
        p.grad = torch.ones(2)
    first = count_check_bytes("body", "head")
    assert count_check_bytes("body") == count_check_bytes("body", "head") == count_check_bytes("head", "body") < first
    with pytest.raises(pc.TreeMismatchError, match="'odd' has different values on rank 1"):
        count_check_bytes("body", "odd")


@on_ranks()
def test_frozen_parameters_are_skipped(rank: int, n: int):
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
    assert sorted(listed["momentum"]["m"]) == ["0", "3"]  # indices in the list that was passed


FRAGILE = {
    "before": pc.chain(pc.stateless(fused), pc.bucketize(256), pc.ring_reduce()),
    "after": pc.chain(pc.bucketize(256), pc.ring_reduce(), pc.stateless(fused)),
}


@on_ranks(where=FRAGILE)
def test_gradients_are_unchanged_after_a_stage_error(rank: int, n: int, where: str):
    params = parameters(rank)
    raw, before = gradients(params), describe_grad_storage(params)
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
        before = describe_grad_storage(params)
        with pytest.raises(pc.PeerLostError, match=f"previous call failed on rank {n - 1}"):
            pc.sync_grads(FRAGILE[where], params)
        same(gradients(params), raw, "after the error that tells of the error")
    assert describe_grad_storage(params) == before
    pc.sync_grads(FRAGILE[where], params)
    right(gradients(params), RING, raw, "the next call")


@on_ranks()
def test_gradients_are_unchanged_after_a_shape_mismatch(rank: int, n: int):
    params = parameters(rank)
    if rank == 1:
        params["b.2"] = nn.Parameter(torch.zeros(6))
        params["b.2"].grad = torch.ones(6)
    raw, before = gradients(params), describe_grad_storage(params)
    state = MOMENTUM.pipeline.init(params)
    with pytest.raises(pc.TreeMismatchError, match=r"'b\.2'.*rank 0 has \(5,\).*rank 1 has \(6,\)"):
        pc.sync_grads(MOMENTUM.pipeline, params, state)
    same(gradients(params), raw, "after the error")
    assert describe_grad_storage(params) == before
    assert state["step"] == 0
    with pytest.raises(pc.TreeMismatchError, match=r"'b\.2'"):
        pc.sync_grads(RING.pipeline, params)
    same(gradients(params), raw, "after the error")


@on_ranks()
def test_error_names_a_sparse_gradient_that_a_stage_does_not_support(rank: int, n: int):
    torch.manual_seed(0)
    embedding = nn.Embedding(4, 2, sparse=True)
    linear = nn.Linear(2, 2)
    linear(embedding(torch.tensor([rank % 4]))).sum().backward()
    params = {**{f"linear.{name}": p for name, p in linear.named_parameters()}, "embedding.weight": embedding.weight}
    raw = gradients(linear)
    with pytest.raises(pc.PipelineError, match=r"'embedding\.weight' is sparse.*partition"):
        pc.sync_grads(pc.chain(pc.momentum(0.9), pc.ring_reduce()), params, None)
    same(gradients(linear), raw, "after the error")
    assert embedding.weight.grad.is_sparse
    pc.sync_grads(RING.pipeline, linear)
    right(gradients(linear), RING, raw, "the next call")


@on_ranks()
def test_expanded_stride_zero_gradients_are_averaged(rank: int, n: int):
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
def test_state_of_another_pipeline_raises_on_all_ranks(rank: int, n: int):
    params = parameters(rank)
    raw = gradients(params)
    for sync in SYNCS:
        with pytest.raises(pc.PipelineError, match=r"expected the keys \['step', 'momentum'\], got \['step'\]"):
            sync(MOMENTUM.pipeline, params, {"step": 1})
        # An invalid state on one rank also raises on the other ranks.
        state = MOMENTUM.pipeline.init(params) if rank else {}
        error, message = (pc.PeerLostError, "rank 0.*got \\[\\]") if rank else (pc.PipelineError, "was given no state")
        with pytest.raises(error, match=message):
            sync(MOMENTUM.pipeline, params, state)
    same(gradients(params), raw, "after the errors")
    pc.sync_grads(MOMENTUM.pipeline, params, MOMENTUM.pipeline.init(params))
    right(gradients(params), RING, raw, "the next call")


@on_ranks(2)
def test_gradient_tensor_shared_by_two_parameters_is_averaged_in_place(rank: int, n: int):
    for donate in (False, True):
        shared = torch.full((3,), 1.0 + rank)
        params = [nn.Parameter(torch.zeros(3)) for _ in range(2)]
        for p in params:
            p.grad = shared
        pc.sync_grads(RING.pipeline, params, donate=donate)
        assert all(p.grad is shared for p in params)
        assert shared.tolist() == [1.5, 1.5, 1.5]


@on_ranks()
def test_weight_and_group_options_are_forwarded(rank: int, n: int):
    params = parameters(rank)
    raw = gradients(params)
    weights = [float(r + 1) for r in range(n)]
    pc.sync_grads(RING.pipeline, params, weight=weights[rank])
    expected = pc.simulate(RING.pipeline, gather_objects(raw), weights=weights).trees[rank]
    same(gradients(params), expected, "weights")
    groups = [dist.new_group([r for r in range(n) if r % 2 == side]) for side in (0, 1)]
    params = parameters(rank)
    pc.sync_grads(CLIPPED.pipeline, params, group=groups[rank % 2])
    right(gradients(params), CLIPPED, raw, "group", groups[rank % 2])


@on_ranks(dtype=(torch.float64, torch.float32))
def test_training_equals_one_process_on_all_data(rank: int, n: int, dtype: torch.dtype):
    model, reference = seeded(Crossed).to(dtype), seeded(Crossed).to(torch.float64)
    for step in range(6):
        for each in (model, reference):
            each.zero_grad()
        squares(batch(step, rank, 3, 4, dtype=dtype))(model)
        pc.sync_grads(RING.pipeline, model)
        for each_rank in range(n):
            x = batch(step, each_rank, 3, 4, dtype=dtype).double()
            (reference(x).pow(2).sum() / n).backward()
        with torch.no_grad():
            for p in (*model.parameters(), *reference.parameters()):
                p -= 0.02 * p.grad
    bound = 1e-12 if dtype == torch.float64 else 1e-3
    for p, q in zip(model.parameters(), reference.parameters(), strict=True):
        assert float((p - q).detach().abs().max()) <= bound
    values = gather_objects({name: p.detach() for name, p in model.named_parameters()})
    for other in values:
        same(other, values[0], "replicas")


@on_ranks(2)
def test_the_warning_about_frozen_parameters_keeps_the_connections(rank, n):
    model = torch.nn.Linear(2, 1)
    torch.nn.init.ones_(model.weight)
    model.bias.requires_grad_(False).fill_(rank)
    model(torch.full((2,), float(rank))).sum().backward()
    pc.ring_reduce()(torch.ones(1))
    connection = engine._communicator_of(None).groups.private[None]
    with pytest.warns(RuntimeWarning, match="sync_grads: the replicas differ: 'bias' .* Only frozen parameters differ"):
        pc.sync_grads(pc.ring_reduce(), model)
    assert not connection.is_dropped
    assert model.weight.grad.tolist() == [[0.5, 0.5]]


@on_ranks(4)
def test_frozen_parameters_that_differ_in_one_column_of_a_mesh_only_warn_there(rank, n):
    mesh, model = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "ep")), torch.nn.Linear(2, 1)
    torch.nn.init.ones_(model.weight)
    model.bias.requires_grad_(False).fill_(rank == 3)
    model(torch.full((2,), float(rank))).sum().backward()
    with pytest.warns(RuntimeWarning, match="Only frozen parameters differ") if rank % 2 else nullcontext():
        pc.sync_grads(pc.average(axis="dp"), model, group=mesh)
    assert model.weight.grad.tolist() == [[1 + rank % 2] * 2]


@on_ranks(2)
def test_in_place_calls_raise_under_func_grad_and_work_under_func_vmap(rank, n):
    param = torch.nn.Parameter(torch.zeros(2))
    param.grad = torch.full((2,), float(rank))

    def synchronize(x, function):
        function(pc.average(), [param], check="off")
        return x.sum()

    for function, target in ((pc.sync_grads, param.grad), (pc.sync_params, param.detach())):
        target.fill_(rank)
        if function is pc.sync_params and torch.__version__ < "2.7":  # this release allows the write
            torch.func.grad(synchronize)(torch.ones(2), function)
            assert target.tolist() == [0.5, 0.5]
            target.fill_(rank)
        else:
            with pytest.raises(pc.PipelineError, match=f"{function.__name__} works in place, so it cannot be diff"):
                torch.func.grad(synchronize)(torch.ones(2), function)
        torch.func.vmap(synchronize, (0, None))(torch.ones(2), function)
        assert target.tolist() == [0.5, 0.5]
