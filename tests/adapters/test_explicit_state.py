"""Tests of loops that pass pipeline state explicitly: step counting, and the error for an ignored new state."""

import copy

import pytest
import torch
from torch import nn

import ptcollect as pc
from tests.adapters.replicas import MEAN, build_model, build_sgd, compute_loss
from tests.support.gathering import gather_objects
from tests.support.ranks import in_turn, on_ranks


@on_ranks(2, stage=(pc.local_sgd(2), pc.diloco(2, outer=pc.sgd(1.0))), offload=(False, True))
def test_each_sync_params_call_after_init_counts_as_one_step(rank, n, stage, offload):
    torch.manual_seed(0)
    pipeline, model, rounds = pc.chain(stage, pc.average()), nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2)), []
    state = pipeline.init(model)
    for step in range(1, 5):
        model[0].weight.data += rank
        state = pc.sync_params(pipeline, model, state, offload=offload)
        rounds += [step] * torch.equal(*gather_objects(model[0].weight.detach(), None))
    assert rounds == [2, 4]


CALLS = {
    "diloco": (pc.sync_params, pc.recipes.diloco(4)),
    "local_sgd": (pc.sync_params, pc.recipes.local_sgd(4)),
    "int8": (pc.sync_grads, pc.parse("int8")),
}


def take_step(model, step):
    optimizer = build_sgd(model)
    optimizer.zero_grad()
    compute_loss(model, step, 0).backward()
    optimizer.step()


@on_ranks(2, name=CALLS, kept=(None, 0, 2), as_module=in_turn([True, False]))
def test_ignoring_the_returned_state_raises(rank, n, name, kept, as_module):
    (sync, pipeline), model = CALLS[name], build_model()

    def train():
        state = None if kept is None else pipeline.init(model)
        for step in range(14):
            take_step(model, step)
            after = sync(pipeline, model if as_module else model.named_parameters(), state)
            state = after if step < (kept or 0) else state

    with pytest.raises(pc.PipelineError, match=rf"keep the result: state = {sync.__name__}\("):
        train()


@on_ranks(2, name=CALLS)
def test_retries_and_rollbacks_give_no_warning(rank, n, name):
    (sync, pipeline), model = CALLS[name], build_model()
    state, saved = pipeline.init(model), copy.deepcopy(model.state_dict())
    for attempt in range(24):
        model.load_state_dict(saved)
        take_step(model, attempt % 3)
        sync(pipeline, model, state)
    for step in range(12):
        take_step(model, step)
        state = sync(pipeline, model, state)


@on_ranks(2, name=CALLS)
def test_alternating_between_many_pipeline_states_does_not_warn(rank, n, name):
    (sync, pipeline), model = CALLS[name], build_model()
    states = [None if sync is pc.sync_grads else pipeline.init(model) for _ in range(24)]
    for task in [*range(len(states))] * 2:
        take_step(model, task)
        states[task] = sync(pipeline, model, states[task])
    assert {state["step"] for state in states} == {2}


@on_ranks(2, size=(1, 3))
def test_error_for_tensor_dict_keys_suggests_working_code(rank, n, size):
    torch.manual_seed(0)
    model = nn.Linear(size, size)  # keys of one element can be sorted, by their values
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    (model(torch.ones(size)).sum() * rank).backward()
    optimizer.step()
    for call in (MEAN, MEAN.init, lambda tree: MEAN({"inner": tree})):
        with pytest.raises(TypeError, match="expected names as the keys of a dict, got a tensor") as caught:
            call(optimizer.state)
    result = MEAN(eval(str(caught.value).partition("pass ")[2], {"model": model, "optimizer": optimizer}))
    assert result["bias"]["momentum_buffer"].eq(0.5).all()
