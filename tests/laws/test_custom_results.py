"""Test when a custom stage may turn non-finite gradients into a finite result (law 12 in docs/design.md).

Without loss scaling, the stage's result is returned unchanged, unless the step would store NaN in the pipeline state.
"""

import gc
import math
from contextlib import nullcontext

import pytest
import torch

import ptcollect as pc
from tests.laws.test_custom_stages import draw, list_tensors
from tests.support import ranks
from tests.support.custom_stages import HIDING, lion, take_signs, vote
from tests.support.ranks import on_ranks


def replace_nan(tree):
    return {path: leaf.nan_to_num() for path, leaf in tree.items()}


class careful_lion(lion):
    async def update(self, inner, tree, state, context):
        return await super().update(inner, replace_nan(tree), state, context)


@pc.reducer(averages=False)
async def sum_finite(x, comm):
    return (await comm.all_gather(x)).view(comm.size, -1).nansum(0)


@pc.reducer
async def average_finite(x, comm):
    return await comm.all_reduce(comm.decode(comm.encode(x.nan_to_num()))) / comm.size


@pc.reducer
async def through_server(x, comm):
    if comm.rank:
        await comm.exchange(send={0: comm.encode(x)}, recv={})
        return comm.decode((await comm.exchange(send={}, recv={0: x.numel()}))[0])
    for peer in range(1, comm.size):
        x = x + comm.decode((await comm.exchange(send={}, recv={peer: x.numel()}))[peer])
    for peer in range(1, comm.size):
        await comm.exchange(send={peer: comm.encode(x / comm.size)}, recv={})
    return x / comm.size


@pytest.mark.parametrize(
    "pipeline",
    [
        pc.chain(pc.stateless(replace_nan), pc.average()),
        pc.chain(pc.stateless(replace_nan), pc.parse("int8")),
        pc.chain(pc.stateless(replace_nan), lion(), pc.average()),
        pc.chain(careful_lion(), pc.average()),
        pc.chain(pc.error_feedback(), pc.compress("int8"), average_finite()),
        sum_finite(),
        pc.chain(sum_finite(), pc.momentum()),
    ],
    ids=repr,
)
def test_a_stage_may_replace_nan_by_zero(pipeline):
    got, expected = (pc.simulate(pipeline, [draw(rank, 0, bad) for rank in range(3)]) for bad in (math.nan, 0.0))
    torch.testing.assert_close([got.trees, got.states], [expected.trees, expected.states], rtol=0, atol=0)


@pytest.mark.parametrize(
    "pipeline",
    [
        *(each for each in HIDING.values() if each.stateful),
        pc.chain(pc.momentum(), pc.stateless(take_signs), pc.average()),
        pc.chain(lion(), pc.partition({"bias": pc.median_avg(), "*": pc.average()})),
    ],
    ids=repr,
)
def test_nan_that_would_enter_a_state_skips_the_step_on_all_ranks(pipeline):
    first = pc.simulate(pipeline, [draw(rank, 0) for rank in range(3)])
    second = pc.simulate(pipeline, [draw(rank, 1, math.nan) for rank in range(3)], first.states)
    assert all(leaf.isnan().all() for leaf in list_tensors(second.trees))
    torch.testing.assert_close(list_tensors(second.states), list_tensors(first.states), rtol=0, atol=0)


def test_skip_nonfinite_detects_inf_that_a_later_stage_would_hide():
    run = pc.simulate(pc.chain(pc.skip_nonfinite(zeros=True), vote()), [draw(rank, 0, math.inf) for rank in range(3)])
    assert not any(leaf.any() for leaf in list_tensors(run.trees))


def test_a_custom_reducer_adds_no_extra_communication_round():
    assert pc.simulate(vote(), [torch.ones(3)] * 2, backend="nccl").rounds == [1, 1]


def check_scaler_that_was_not_passed(rank, n):
    overflow, finite = torch.tensor([math.inf if rank else 1.0]), torch.tensor([1.0 + rank])
    scaler = torch.amp.GradScaler("cpu", enabled=rank == 1)
    gc.freeze()
    assert vote()(overflow).item() == 1  # it has scaled nothing
    scaler.scale(finite)
    assert vote()(finite).item() == 1
    assert vote()(overflow, loss_scale=1.0).isnan().all()
    with (
        pytest.raises(pc.PipelineError, match=r"hides from a GradScaler.*loss_scale=scaler") if rank else nullcontext()
    ):
        vote()(overflow)


def test_a_grad_scaler_that_was_not_passed_changes_no_result_and_a_hidden_overflow_raises():
    ranks.run(2, check_scaler_that_was_not_passed, new=True)
    ranks.discard(2)


@on_ranks(5, loss_scale=(None, 2.0))
def test_custom_reducer_works_if_ranks_make_unequal_numbers_of_exchanges(rank, n, loss_scale):
    tree = [torch.full((3 + index,), float(rank)) for index in range(12)]
    assert torch.cat(through_server()(tree, loss_scale=loss_scale)).unique().tolist() == [2]
