"""Tests which leaves of autograd a call differentiates, and what calls keep alive."""

import gc
import pickle
import warnings
import weakref

import pytest
import torch
from torch import nn
from torch.autograd import forward_ad
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from tests.support.ranks import on_ranks

DATA = torch.tensor([[1.0, 2.0], [3.0, 5.0], [-4.0, 0.5]], dtype=torch.float64)
PIPELINES = {"mean": pc.average(), "clipped": pc.chain(pc.average(), pc.clip_by_value(100.0))}


def compute_expected(rank, n):
    x = DATA[:n].clone().requires_grad_()
    (x.mean(0).sin() * DATA[:n]).sum().backward()
    return x.grad[rank]


@on_ranks(2, 3, pipeline=PIPELINES, source=("leaf", "reentrant checkpoint", "vjp"))
def test_a_leaf_that_is_no_parameter_is_differentiated(rank, n, pipeline, source):
    def compute_loss(x):
        return (PIPELINES[pipeline](x).sin() * DATA[rank]).sum()

    x = DATA[rank].clone().requires_grad_()
    if source == "vjp":
        _, x.grad = torch.autograd.functional.vjp(compute_loss, DATA[rank])
    else:
        (compute_loss(x) if source == "leaf" else checkpoint(compute_loss, 1 * x, use_reentrant=True)).backward()
    torch.testing.assert_close(x.grad, compute_expected(rank, n))


@on_ranks(2)
def test_a_parameter_is_a_constant_and_so_is_any_leaf_without_grad_mode(rank, n):
    leaf = DATA[rank].clone().requires_grad_()
    result = pc.average()({"weight": nn.Parameter(DATA[rank]), "activation": leaf})
    assert (result["weight"].requires_grad, result["activation"].requires_grad) == (False, True)
    assert not pc.average()(leaf, differentiable=False).requires_grad
    with torch.no_grad():
        assert not pc.average()(leaf).requires_grad


@on_ranks(2)
def test_a_compiled_graph_takes_a_parameter_and_refuses_another_leaf(rank, n):
    mean = pc.average()
    compiled = torch.compile(lambda x: mean(x), fullgraph=True, backend="eager")  # noqa: PLW0108
    assert compiled(nn.Parameter(DATA[rank])).tolist() == [2, 3.5]
    with pytest.raises(pc.PipelineError, match="an input requires grad"):
        compiled(DATA[rank].clone().requires_grad_())


@on_ranks(4, pipeline=("mean", "clipped"))
def test_backward_runs_if_one_line_of_a_mesh_is_frozen(rank, n, pipeline):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("stage", "data"))
    mean = pc.average(axis="data")
    sync = mean if pipeline == "mean" else pc.chain(mean, pc.clip_by_value(100.0))
    weight, head = torch.ones(2, requires_grad=rank >= 2), torch.full((2,), float(rank), requires_grad=True)
    (sync(weight * 2, group=mesh) * head).sum().backward()
    assert mean(head.grad, group=mesh).tolist() == [2, 2]
    assert rank < 2 or weight.grad.tolist() == [5, 5]


@on_ranks(4)
def test_a_constant_stays_one_beside_a_leaf_with_a_history_on_another_line(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("stage", "data"))
    tree = {"statistic": torch.ones(()), "loss": 2 * torch.ones((), requires_grad=rank >= 2)}
    assert not pc.average(axis="data")(tree, group=mesh)["statistic"].requires_grad


@on_ranks(2, differentiable=(None, True))
def test_a_sparse_cotangent_is_sent_dense(rank, n, differentiable):
    table = torch.ones(3, 2, requires_grad=True)
    result = pc.average()(2 * table, differentiable=differentiable)
    nn.functional.embedding(torch.tensor([rank]), result, sparse=True).sum().backward()
    assert table.grad.tolist() == [[1, 1], [1, 1], [0, 0]]


@on_ranks(2)
def test_an_in_place_update_of_torchopt_has_no_history(rank, n):
    _, update = pc.as_torchopt("dense")
    grads = {"w": 2 * nn.Parameter(DATA[rank])}
    assert not update(grads, {})[0]["w"].requires_grad
    assert update(grads, {}, inplace=False)[0]["w"].requires_grad
    with forward_ad.dual_level(), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`torch.jit.script`")  # torch scripts its rules of forward mode
        result, _ = update(forward_ad.make_dual(DATA[rank], DATA[rank].clone()), {})
        assert forward_ad.unpack_dual(result).tangent.tolist() == [2, 3.5]
    compiled = torch.compile(lambda x: update(x, {})[0], fullgraph=True, backend="eager")
    assert compiled(DATA[rank]).tolist() == [2, 3.5]


@on_ranks(2, has_state=(False, True))
def test_finished_pipelines_free_the_tensors_that_they_capture(rank, n, has_state):
    def take_step(step):
        mask = torch.arange(64) != step
        stages = [pc.momentum(0.5)] * has_state
        pipeline = pc.chain(pc.stateless(lambda x: x * mask), pc.average(), *stages)
        pipeline.update(torch.ones(64), pipeline.init(torch.ones(64)))
        return weakref.ref(mask)

    masks = [take_step(step) for step in range(40)]
    gc.collect()
    assert sum(mask() is not None for mask in masks) <= 10


def test_a_compressor_needs_no_reduce():
    @pc.transform(consensus=True, leafwise=True)
    async def scaled_sign(tree, reduce_compressed):
        signs = {path: leaf.sign() * leaf.abs().mean() for path, leaf in tree.items()}
        return (await reduce_compressed(signs, lambda path, x: x))[0]

    pipeline = pc.chain(pc.error_feedback(), scaled_sign(), pc.average())
    run = pc.simulate(pipeline, [{"w": torch.tensor([1.0, -3.0])}, {"w": torch.tensor([4.0, 4.0])}])
    assert run.trees[0]["w"].tolist() == [3, 1]
    assert run.states[0]["error_feedback"]["residual"]["w"].tolist() == [-1, -1]


def test_axis_index_loads_from_a_pickle_of_0_14():
    assert pickle.loads(b"cptcollect.engine.functional.moves\naxis_index\n.") is pc.axis_index
