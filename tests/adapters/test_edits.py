"""Tests that an outer step applies to training alone, and not to what a loop loads, resets or merges."""

import copy

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import ptcollect as pc
from tests.support.gathering import gather_objects
from tests.support.ranks import on_ranks

EVERY = 4
OUTER = "outer=nesterov(0.7, momentum=0.9)"
DILOCO = f"chain(diloco({EVERY}, {OUTER}), error_feedback(), compress('int8'), ring_reduce())"
STREAMING = f"chain(streaming_diloco({EVERY}, fragments=2, {OUTER}), ring_reduce())"
DIFFERS = r"'2\.(weight|bias)' was loaded or edited .* differed between .* handle\.reset\(\)"


def build_model(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))


def run_backward(model, step, rank):
    inputs = torch.randn(8, 8, generator=torch.Generator().manual_seed(100 * step + rank))
    model.zero_grad()
    (model(inputs) - inputs[:, :4].sin()).square().mean().backward()


def start(pipeline=DILOCO, **options):
    model = build_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    return model, optimizer, pc.attach(pipeline, model, optimizer, **options)


def train(model, optimizer, rank, steps):
    for step in steps:
        run_backward(model, step, rank)
        optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def assign_data(model):
    for param, value in zip(model.parameters(), build_model(1).parameters(), strict=True):
        param.data = value.detach()


EDITS = {
    "load": lambda model: model.load_state_dict(build_model(1).state_dict()),
    "initialize": lambda model: (torch.manual_seed(1), model[0].reset_parameters(), model[2].reset_parameters()),
    "assign": assign_data,
    "zero": lambda model: [param.data.zero_() for param in model.parameters()],
}


@on_ranks(2, edit=EDITS, pipeline=(DILOCO, f"chain(diloco({EVERY}), gossip_avg('ring'))"))
def test_an_edit_of_all_weights_ends_as_after_a_reset(rank, n, edit, pipeline):
    results = []
    for resets in (False, True):
        model, optimizer, handle = start(pipeline)
        train(model, optimizer, rank, range(8))
        handle.finish()
        EDITS[edit](model)
        if resets:
            handle.reset()
        results.append(train(model, optimizer, rank, range(8, 16)))
        handle.finish()
    assert torch.equal(*results)


@on_ranks(2, pipeline=(DILOCO, STREAMING), steps=(5, 8), resumes=(False, True), offload=(False, True))
def test_a_head_that_is_reset_stays_and_the_body_keeps_its_momentum(rank, n, pipeline, steps, resumes, offload):
    model, optimizer, handle = start(pipeline, offload=offload)
    train(model, optimizer, rank, range(steps))
    nn.init.zeros_(model[2].weight)
    if resumes:
        saved = copy.deepcopy(handle.state_dict(gather=False))
        handle.finish()
        model, optimizer, handle = start(pipeline, offload=offload)
        handle.load_state_dict(saved)
    optimizer.param_groups[0]["lr"] = 0.0
    train(model, optimizer, rank, range(steps, 16))
    body = model[0].weight.detach().clone()
    train(model, optimizer, rank, range(16, 20))
    assert not model[2].weight.any()
    assert not torch.equal(model[0].weight, body)
    handle.finish()


@on_ranks(2, edit=("on one rank", "with two seeds", "of unequal replicas"))
def test_edits_that_differ_between_ranks_raise_on_all_before_the_round(rank, n, edit):
    model, optimizer, handle = start()
    train(model, optimizer, rank, range(5))
    torch.manual_seed(rank)
    if edit == "of unequal replicas":
        model[2].weight.data.mul_(-2)
    elif rank == 0 or edit == "with two seeds":
        model[2].reset_parameters()
    train(model, optimizer, rank, range(5, 7))
    with pytest.raises(pc.PipelineError, match=DIFFERS):
        train(model, optimizer, rank, [7])
    pc.sync_params("broadcast()", model)
    handle.reset()
    assert torch.equal(*gather_objects(train(model, optimizer, rank, range(4))))


@on_ranks(2, case=("delay", "check"))
def test_an_edit_that_no_round_could_compare_raises_before_the_step(rank, n, case):
    pipeline = f"chain(streaming_diloco({EVERY}, delay={int(case == 'delay')}), ring_reduce())"
    model, optimizer, handle = start(pipeline, check="first" if case == "check" else "every_step")
    train(model, optimizer, rank, range(6))
    handle.finish()
    nn.init.zeros_(model[2].weight)
    with pytest.raises(pc.PipelineError, match=r"'2\.weight' was loaded or edited.*handle\.reset\(\)"):
        train(model, optimizer, rank, [6])
    assert not model[2].weight.any()
    handle.reset()
    train(model, optimizer, rank, range(4))
    handle.finish()


@on_ranks(2)
def test_under_a_plain_mean_the_ranks_may_edit_differently(rank, n):
    model, optimizer, _ = start(f"chain(diloco({EVERY}, outer=sgd(1.0)), ring_reduce())")
    train(model, optimizer, rank, range(6))
    nn.init.constant_(model[2].weight, float(rank))
    optimizer.param_groups[0]["lr"] = 0.0
    train(model, optimizer, rank, range(2))
    torch.testing.assert_close(model[2].weight, torch.full((4, 16), 0.5))


@on_ranks(2)
def test_a_moving_average_in_the_module_gets_the_plain_mean(rank, n):
    model = build_model()
    both = nn.ModuleList([model, average := AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))])
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    pc.attach(DILOCO, both, optimizer)
    expected = model[2].weight.detach().double()
    for step in range(12):
        average.update_parameters(model)
        expected = expected.lerp(model[2].weight.detach().double(), 0.1)
        train(model, optimizer, rank, [step])
    torch.testing.assert_close(average.module[2].weight, torch.stack(gather_objects(expected)).mean(0).float())


@on_ranks(2)
def test_a_load_into_any_layer_of_a_deep_model_stays(rank, n):
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(12)), nn.Linear(8, 4))
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    pc.attach(DILOCO, model, optimizer)
    for layer in model:
        train(model, optimizer, rank, range(2))
        expected = {name: 1.1 * value for name, value in layer.state_dict().items()}
        layer.load_state_dict(expected)
        train(model, optimizer, rank, range(2))
        assert torch.equal(layer.weight, expected["weight"])


@on_ranks(2)
def test_a_parameter_that_one_rank_updates_from_autograd_grad_gets_the_outer_step(rank, n):
    model = nn.ParameterList(torch.zeros(1) for _ in range(2))
    optimizer = torch.optim.SGD([model[0]], 0.1)
    pc.attach("chain(diloco(2, outer=sgd(2.0)), ring_reduce())", model, optimizer)
    optimizer.step()
    if rank:
        model[1].data.sub_(*torch.autograd.grad(3 * model[1].sum(), model[1]))
    optimizer.step()
    assert model[1].item() == -3


# Loops whose writes are a part of training. Each runs after a step, with a dict of its own.


def clamp(model, step, memory):
    for param in model.parameters():
        param.data.clamp_(-0.01, 0.01)


def clamp_from_a_later_step(model, step, memory):
    for param in model.parameters() if step > 9 else ():
        param.clamp_(-0.15, 0.15)


def normalize_rarely(model, step, memory):
    if step % 7 == 6:
        model[0].weight.copy_(10 * nn.functional.normalize(model[0].weight))


def mask_from_a_later_step(model, step, memory):
    if step > 9:
        model[0].weight.view(-1)[:-1] = 0  # the sample misses the last element


def normalize(model, step, memory):
    model[0].weight.copy_(nn.functional.normalize(model[0].weight))


def decay(model, step, memory):
    torch._foreach_mul_(list(model.parameters()), 0.99)


def add_noise(model, step, memory):
    for param in model.parameters():
        param.add_(torch.randn_like(param), alpha=0.05)


def look_ahead(model, step, memory):
    slow = memory.setdefault("slow", [param.clone() for param in model.parameters()])
    for param, each in zip(model.parameters(), slow, strict=True) if step % 5 == 4 else ():
        param.copy_(each.lerp_(param, 0.5))


def look_far_ahead(model, step, memory):
    slow = memory.setdefault("slow", [param.clone() for param in model.parameters()])
    for param, each in zip(model.parameters(), slow, strict=True) if step == 21 else ():
        param.copy_(each.lerp_(param, 0.2))


def evaluate_other_weights_and_clamp(model, step, memory):
    weights = {name: param.clone() for name, param in model.named_parameters()}
    assign_data(model)
    model.load_state_dict(weights)
    clamp_from_a_later_step(model, step, memory)


def clamp_and_evaluate_other_weights(model, step, memory):
    clamp_from_a_later_step(model, step, memory)
    weights = copy.deepcopy(model.state_dict())
    model.load_state_dict(build_model(1).state_dict())
    model.load_state_dict(weights)


def normalize_and_evaluate_other_weights(model, step, memory):
    model.state_dict()
    normalize(model, step, memory)
    weights = copy.deepcopy(model.state_dict())
    model.load_state_dict(build_model(1).state_dict())
    model.load_state_dict(weights)
    decay(model, step, memory)


def orthogonalize(model, step, memory):
    model[0].weight.copy_(torch.linalg.qr(model[0].weight).Q * (-1 if step == 9 else 1))


def empty_the_bias(model, step, memory):
    if step == 10 and torch.distributed.get_rank() == 0:
        model[0].bias.zero_()


def perturb_and_restore(model, step, memory):
    for param in model.parameters():
        param.add_(param.grad, alpha=3.0).sub_(param.grad, alpha=3.0)


def update_the_bias_by_hand(model, step, memory):
    model[2].bias.sub_(model[2].bias.grad, alpha=0.5)


LOOPS = {
    loop.__name__: loop
    for loop in (
        *(clamp, clamp_from_a_later_step, normalize, decay, add_noise, look_ahead),
        *(normalize_rarely, mask_from_a_later_step, look_far_ahead, evaluate_other_weights_and_clamp),
        *(normalize_and_evaluate_other_weights, orthogonalize, empty_the_bias),
        *(clamp_and_evaluate_other_weights, perturb_and_restore, update_the_bias_by_hand),
    )
}


@on_ranks(2, loop=LOOPS, every=(1, 3))
@pytest.mark.filterwarnings("ignore:.*undoes that round")
def test_writes_that_belong_to_training_get_the_outer_step(rank, n, loop, every):
    """The oracle calls `sync_params`, which takes every change for training."""
    pipeline, results = pc.parse(f"chain(diloco({every}, {OUTER}), ring_reduce())"), []
    for attaches in (False, True):
        model, memory = build_model(), {}
        held = [p for p in model.parameters() if p is not model[2].bias or "hand" not in loop]
        optimizer, state = torch.optim.SGD(held, 0.05), pipeline.init(model)
        if attaches:
            pc.attach(pipeline, model, optimizer)
        torch.manual_seed(rank)
        for step in range(24):
            train(model, optimizer, rank, [step])
            if not attaches:
                state = pc.sync_params(pipeline, model, state)
            with torch.no_grad():
                LOOPS[loop](model, step, memory)
        results.append(nn.utils.parameters_to_vector(model.parameters()))
    assert torch.equal(*results)
