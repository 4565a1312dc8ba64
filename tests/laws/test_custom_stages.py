"""Test that the library's guarantees also hold for user-defined stages.

A call has no side effects, all training adapters give equal results, and NaN propagates to all ranks. These are laws 1,
7 and 12 in docs/design.md.
"""

import copy
import math

import optree
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.support.combinations import by_pairs
from tests.support.custom_stages import HIDING, delayed, lion, robust_vote, take_signs, vote
from tests.support.ranks import on_ranks

SCALED = {"loss_scale": 1.0}
SHAPES = {"bias": (4,), "weight": (6, 5)}


def draw(rank, step, bad=None):
    generator = torch.Generator().manual_seed(100 * step + rank)
    tree = {name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}
    if bad is not None and rank == 1:
        tree["weight"][2, 3] = bad
    return tree


def list_tensors(state):
    return [x for x in optree.tree_leaves(state) if isinstance(x, torch.Tensor)]


@by_pairs(
    name=HIDING,
    bad=[math.nan, math.inf],
    options=[SCALED, SCALED | {"backend": "nccl"}, {"nodes": 2, "loss_scale": 8.0}],
)
def test_a_nonfinite_input_reaches_all_ranks_and_leaves_the_state_unchanged(name, bad, options):
    pipeline = HIDING[name]
    first = pc.simulate(pipeline, [draw(rank, 0) for rank in range(4)], **options)
    assert all(leaf.isfinite().all() for leaf in first.trees[0].values())
    second = pc.simulate(pipeline, [draw(rank, 1, bad) for rank in range(4)], first.states, **options)
    for tree, before, after in zip(second.trees, first.states, second.states, strict=True):
        assert not tree["weight"].isfinite().all()
        assert tree["bias"].isfinite().all() != pipeline.stateful
        torch.testing.assert_close(list_tensors(after), list_tensors(before), rtol=0, atol=0)


@pytest.mark.parametrize("name", HIDING)
def test_nan_propagates_through_custom_stages_under_vmap(name):
    pipeline = HIDING[name]
    trees = [draw(rank, 0, math.nan) for rank in range(3)]
    stacked = optree.tree_map(lambda *leaves: torch.stack(leaves), *trees)
    result = pc.vmap(lambda tree: pipeline.update(tree, pipeline.init(tree, differentiable=False), **SCALED)[0])(
        stacked
    )
    assert result["weight"].isnan().flatten(1).any(1).all()


def test_nan_propagation_costs_no_extra_round_on_gloo_and_one_extra_all_reduce_on_nccl():
    trees = [draw(rank, 0) for rank in range(2)]
    plain, custom = pc.chain(pc.bucketize(), pc.average()), HIDING["lion"]
    assert pc.simulate(custom, trees, **SCALED).rounds == pc.simulate(plain, trees).rounds
    assert pc.simulate(custom, trees, backend="nccl", **SCALED).rounds == [2, 2]
    assert pc.simulate(HIDING["sign after"], trees, backend="nccl", **SCALED).rounds == [1, 1]


@pytest.mark.parametrize("options", [{}, SCALED])
def test_nan_from_a_zero_weight_rank_is_ignored(options):
    run = pc.simulate(HIDING["lion"], [draw(rank, 0, math.nan) for rank in range(2)], weights=[1, 0], **options)
    torch.testing.assert_close(run.trees[1], take_signs(draw(0, 0)))


@pytest.mark.parametrize("pipeline", [robust_vote(), pc.chain(pc.linear(torch.neg, torch.neg), pc.median_avg())])
def test_a_robust_reducer_may_drop_nan(pipeline):
    run = pc.simulate(pipeline, [draw(rank, 0, math.nan) for rank in range(3)], **SCALED)
    assert run.trees[0]["weight"].isfinite().all()


@pytest.mark.parametrize(
    "pipeline",
    [
        pc.partition({"weight": HIDING["lion"], "*": pc.median_avg()}),
        pc.piecewise({0: HIDING["reducer"], 100: pc.median_avg()}),
        pc.chain(vote(), pc.broadcast()),
        pc.chain(lion(), pc.partition({"bias": pc.median_avg(), "*": pc.average()})),
    ],
    ids=repr,
)
def test_a_robust_stage_may_drop_nan_only_in_the_leaves_and_steps_it_handles(pipeline):
    run = pc.simulate(pipeline, [draw(rank, 0, math.nan) for rank in range(3)], **SCALED)
    assert run.trees[0]["weight"].isnan().all()


def test_nan_dropped_by_a_robust_reducer_is_not_restored_by_a_later_stage():
    run = pc.simulate(pc.chain(pc.median_avg(), vote()), [draw(rank, 0, math.nan) for rank in range(3)], **SCALED)
    assert run.trees[0]["weight"].isfinite().all()


def test_the_initial_state_shares_no_memory_with_the_parameters():
    class anchored(delayed):
        def init(self, inner, params):
            return {"old": dict(params), "inner": inner.begin(params)}

    params = {"w": torch.ones(2)}
    state = pc.chain(anchored(), pc.average()).init(params)
    params["w"].add_(1)
    assert state["anchored"]["old"]["w"].tolist() == [1.0, 1.0]


def test_attention_mask_with_infinities_passes_unchanged():
    @pc.reducer
    async def mean(x, comm):
        return await comm.all_reduce(x) / comm.size

    mask = {"mask": torch.tensor([0.0, -math.inf])}
    pipeline = pc.chain(mean(), pc.stateless(copy.deepcopy))
    torch.testing.assert_close(pc.simulate(pipeline, [mask] * 2, **SCALED).trees[0], mask)


def test_nan_propagates_only_along_the_reduced_mesh_dim():
    trees = [draw(rank, 0, math.nan) for rank in range(4)]
    run = pc.simulate(vote(axis="local"), trees, axes={"node": 2, "local": 2}, **SCALED)
    assert [bool(tree["weight"].isnan().any()) for tree in run.trees] == [True, True, False, False]


@pytest.mark.parametrize("pipeline", [HIDING["delay"], pc.chain(pc.average(), delayed())], ids=repr)
def test_the_state_shares_no_memory_with_inputs_or_results(pipeline):
    states = None
    for step in range(2):
        trees = [draw(rank, step) for rank in range(2)]
        run = pc.simulate(pipeline, trees, states)
        expected = copy.deepcopy([states, run.states])
        for leaf in list_tensors([trees, run.trees]):
            leaf.fill_(7.0)
        torch.testing.assert_close([states, run.states], expected)
        states = run.states


class Net(nn.Module):
    """A model whose parameter gradients equal the tensors passed to `forward`."""

    def __init__(self):
        super().__init__()
        for name, shape in SHAPES.items():
            self.register_parameter(name, nn.Parameter(torch.zeros(shape)))

    def forward(self, grads):
        return sum((self.get_parameter(name) * grad).sum() for name, grad in grads.items())


def run_adapter(adapter, pipeline, bad_step):
    """Run four backward passes under `adapter`, with Inf at `bad_step`, and yield the synchronized gradients."""
    model, rank = Net(), dist.get_rank()
    net, state = model, None
    options = {} if pipeline.stateful else {"loss_scale": 1.0}
    if adapter in ("hook", "ddp"):
        model = DistributedDataParallel(net, gradient_as_bucket_view=adapter == "ddp")
    elif adapter in ("fsdp", "hsdp"):
        shape, names = ((2,), None) if adapter == "fsdp" else ((2, 1), ("replicate", "shard"))
        fully_shard(model, mesh=init_device_mesh("cpu", shape, mesh_dim_names=names))
    if adapter == "hook":
        model.register_comm_hook(None, pc.as_ddp_hook(pipeline, model, **options))
    elif adapter != "sync_grads":
        pc.attach(pipeline, model, **options)
    for step in range(4):
        model.zero_grad(set_to_none=False)
        model(draw(rank, step, math.inf if step == bad_step else None)).backward()
        if adapter == "sync_grads":
            state = pc.sync_grads(pipeline, model, state, **options)
        yield {name: getattr(p.grad, "full_tensor", p.grad.clone)() for name, p in net.named_parameters()}


def assert_equals_update(adapter, pipeline):
    states = None
    for step, got in enumerate(run_adapter(adapter, pipeline, bad_step=2)):
        run = pc.simulate(pipeline, [draw(rank, step, math.inf if step == 2 else None) for rank in range(2)], states)
        states = run.states
        if step == 2:
            assert not got["weight"].isfinite().all()
        else:
            torch.testing.assert_close(got, run.trees[0], rtol=0, atol=0)


@on_ranks(2, adapter=("hook", "ddp", "plain", "sync_grads", "hsdp"), name=HIDING)
def test_adapters_match_the_simulator_with_custom_stages(rank, n, adapter, name):
    assert_equals_update(adapter, HIDING[name])


@on_ranks(2)
def test_an_elementwise_transform_under_fsdp_matches_the_simulator(rank, n):
    assert_equals_update("fsdp", HIDING["lion"])


@on_ranks(1)
def test_attaching_a_custom_transform_to_fsdp_with_one_shard_raises(rank, n):
    model = fully_shard(Net(), mesh=init_device_mesh("cpu", (1,)))
    with pytest.raises(pc.PipelineError, match="has one shard, so FSDP calls no collective"):
        pc.attach(HIDING["lion"], model)
