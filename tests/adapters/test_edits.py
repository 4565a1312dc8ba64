"""Tests that an outer step applies to training alone, and not to what a loop loads, resets or merges."""

import copy
from contextlib import nullcontext
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import ptcollect as pc
from ptcollect.adapters.checks.sampler import Sampler
from ptcollect.adapters.parameters import edit_rounds
from tests.support.gathering import gather_objects
from tests.support.ranks import on_ranks

EVERY = 4
OUTER = "outer=nesterov(0.7, momentum=0.9)"
DILOCO = f"chain(diloco({EVERY}, {OUTER}), error_feedback(), compress('int8'), ring_reduce())"
STREAMING = f"chain(streaming_diloco({EVERY}, fragments=2, {OUTER}), ring_reduce())"
DELAYED = f"chain(streaming_diloco({EVERY}, fragments=2, delay=3, {OUTER}), compress('int8'), ring_reduce())"
GOSSIP = f"chain(diloco({EVERY}, outer=sgd(0.7, momentum=0.5)), gossip_avg('ring'))"
PIPELINES = {"recipe": f"recipes.diloco({EVERY})", "momentum": DILOCO, "streaming": STREAMING, "delayed": DELAYED}
PIPELINES |= {"gossip": GOSSIP, "sparse": f"recipes.sparse_loco({EVERY})"}


def build_model(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))


def run_backward(model, step, rank):
    inputs = torch.randn(8, 8, generator=torch.Generator().manual_seed(100 * step + rank))
    model.zero_grad()
    (model(inputs) - inputs[:, :4].sin()).square().mean().backward()


def start(pipeline=DILOCO, lr=0.05, **options):
    model = build_model()
    optimizer = torch.optim.SGD(model.parameters(), lr)
    return model, optimizer, pc.attach(pipeline, model, optimizer, **options)


def train(model, optimizer, rank, steps):
    for step in steps:
        run_backward(model, step, rank)
        optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def assign_data(model):
    for param, value in zip(model.parameters(), build_model(1).parameters(), strict=True):
        param.data = value.detach()


def prune(model):
    weight = model[0].weight.data
    weight.mul_(weight.abs() > weight.abs().median())


def merge(model):
    for param, other in zip(model.parameters(), build_model(1).parameters(), strict=True):
        param.data.lerp_(other.data, 0.3)


EDITS = {
    "prune": prune,
    "scale": lambda model: model[0].weight.data.mul_(0.4),
    "merge": merge,
    "reset rows": lambda model: model[0].weight.data[3:5].zero_(),
    "load": lambda model: model.load_state_dict(build_model(1).state_dict()),
    "assign": assign_data,
}
LR = 1e-4  # so small that training hardly takes back an edit


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().double()


def measure_kept_share(model, edit, take_steps, at, steps=32):
    """Edit `model` after `at` steps, and return how much of the ranks' mean edit is in the weights at the end."""
    take_steps(range(at))
    before = flatten(model)
    edit(model)
    change = torch.stack(gather_objects(flatten(model) - before)).mean(0)
    take_steps(range(at, steps))
    return float((flatten(model) - before) @ change / change.square().sum())


def measure_under_ddp(edit, at, rank):
    ddp = DistributedDataParallel(model := build_model())
    optimizer = torch.optim.SGD(model.parameters(), LR)
    return measure_kept_share(model, edit, lambda steps: train(ddp, optimizer, rank, steps), at)


@on_ranks(2, edit=EDITS, pipeline=PIPELINES, at=(1, 6, 8), check=("every_step", "first"))
def test_an_edit_stays_as_under_ddp(rank, n, edit, pipeline, at, check):
    model, optimizer, handle = start(PIPELINES[pipeline], LR, check=check)
    share = measure_kept_share(model, EDITS[edit], lambda steps: train(model, optimizer, rank, steps), at)
    handle.finish()
    assert share == pytest.approx(measure_under_ddp(EDITS[edit], at, rank), abs=0.02)
    assert torch.equal(*gather_objects(flatten(model)))


@on_ranks(2, edit=EDITS, pipeline=("recipe", "momentum", "delayed", "gossip"), at=(0, 1, 6, 8), offload=(False, True))
def test_an_edit_stays_under_sync_params(rank, n, edit, pipeline, at, offload):
    """At 0, the edit comes after ``init``."""
    model, sync = build_model(), pc.parse(PIPELINES[pipeline])
    optimizer, state = torch.optim.SGD(model.parameters(), LR), sync.init(model)

    def take_steps(steps):
        nonlocal state
        for step in steps:
            train(model, optimizer, rank, [step])
            state = pc.sync_params(sync, model, state, offload=offload)

    share = measure_kept_share(model, EDITS[edit], take_steps, at)
    assert share == pytest.approx(measure_under_ddp(EDITS[edit], at, rank), abs=0.02)


@on_ranks(2)
def test_sync_params_keeps_an_edit_between_a_step_and_its_round(rank, n):
    model, sync = build_model(), pc.parse(DILOCO)
    optimizer, state = torch.optim.SGD(model.parameters(), LR), sync.init(model)
    for step in range(24):
        train(model, optimizer, rank, [step])
        if step == 7:
            model[0].weight.data.zero_()
        state = pc.sync_params(sync, model, state)
    assert model[0].weight.abs().max() < 100 * LR


@on_ranks(2)
def test_an_average_by_sync_params_is_no_edit(rank, n):
    results = []
    for is_module in (False, True):  # nothing watches a dict
        model, sync = build_model(), pc.parse(f"chain(diloco(16, {OUTER}), ring_reduce())")
        optimizer, state = torch.optim.SGD(model.parameters(), LR), sync.init(model)
        source = model if is_module else dict(model.named_parameters())
        for step in range(16):
            train(model, optimizer, rank, [rank])  # the ranks drift apart steadily
            state = pc.sync_params(sync, source, state)
            if step == 13:
                pc.sync_params("dense", source)
        results.append(flatten(model))
    assert torch.equal(*results)


@on_ranks(2, 3, pipeline=PIPELINES, at=(5, 6, 7, 8), check=("every_step", "first"))
def test_an_edit_of_one_rank_gets_the_plain_mean(rank, n, pipeline, at, check):
    model, optimizer, handle = start(PIPELINES[pipeline], LR, check=check)

    def edit(model):
        model[0].weight.data.add_(float(rank == 1))

    share = measure_kept_share(model, edit, lambda steps: train(model, optimizer, rank, steps), at, steps=64)
    handle.finish()
    assert share == pytest.approx(1, abs=0.02)


@on_ranks(
    2,
    pipeline=("recipe", "momentum", "delayed"),
    edit=("prune", "load"),
    at=(6, 7),
    wait=(0, 1, 2, 3),
    gather=(True, False),
)
def test_a_save_between_the_edit_and_the_round_resumes_bitwise(rank, n, pipeline, edit, at, wait, gather):
    model, optimizer, handle = start(PIPELINES[pipeline], 0.01)
    train(model, optimizer, rank, range(at))
    if rank:
        EDITS[edit](model)
    train(model, optimizer, rank, range(at, at + wait))
    saved = copy.deepcopy(handle.state_dict(gather=gather))
    expected = train(model, optimizer, rank, range(at + wait, 20))
    handle.finish()
    model, optimizer, handle = start(PIPELINES[pipeline], 0.01)
    handle.load_state_dict(saved)
    assert torch.equal(train(model, optimizer, rank, range(at + wait, 20)), expected)
    handle.finish()


@on_ranks(2, resumes=(False, True), in_place=(False, True))
def test_a_load_that_no_sample_sees_stays(rank, n, resumes, in_place):
    def start_table():
        torch.manual_seed(0)
        table = nn.Embedding(1000, 16)
        optimizer = torch.optim.SGD(table.parameters(), 0.0)
        return table, optimizer, pc.attach(DILOCO, table, optimizer)

    table, optimizer, handle = start_table()
    optimizer.step()
    expected, samples = table.weight.detach().clone(), Sampler([table.weight]).read()
    expected[3, 0] = 0
    # torch.distributed.checkpoint loads in place.
    table.load_state_dict({"weight": table.state_dict()["weight"].copy_(expected) if in_place else expected})
    assert torch.equal(Sampler([table.weight]).read(), samples)
    if resumes:
        saved = copy.deepcopy(handle.state_dict())
        handle.finish()
        table, optimizer, handle = start_table()
        handle.load_state_dict(saved)
    for _ in range(15):
        optimizer.step()
    assert torch.equal(table.weight, expected)


@on_ranks(2, pipeline=("momentum", "delayed"))
def test_undoing_a_step_on_one_rank_costs_little(rank, n, pipeline):
    losses = []
    for undoes in (False, True):
        model, optimizer, handle = start(PIPELINES[pipeline])
        train(model, optimizer, rank, range(21))
        before = copy.deepcopy(model.state_dict())
        train(model, optimizer, rank, [21])
        if undoes and rank:
            model.load_state_dict(before)
        course = []  # the loss oscillates under this momentum, so a single step says little
        for step in range(22, 100):
            train(model, optimizer, rank, [step])
            course.append(compute_test_loss(model))
        handle.finish()
        assert torch.equal(*gather_objects(flatten(model)))
        losses.append(sum(course))
    assert losses[1] < 1.25 * losses[0]


def compute_test_loss(model):
    inputs = torch.randn(512, 8, generator=torch.Generator().manual_seed(7))
    return (model(inputs) - inputs[:, :4].sin()).square().mean().item()


@on_ranks(2, pipeline=("recipe", "delayed", "gossip"), is_broadcast=(False, True))
def test_initial_weights_that_only_one_rank_loads_raise_unless_they_are_broadcast(rank, n, pipeline, is_broadcast):
    model, optimizer, handle = start(PIPELINES[pipeline], lr=0.0)
    loaded = build_model(seed=1).state_dict()
    if rank == 0:
        model.load_state_dict(loaded)
    if is_broadcast:
        pc.sync_params(pc.broadcast(), model)
    refusal = pytest.raises(pc.TreeMismatchError, match=r"'0\.bias', because only some of them have loaded")
    with nullcontext() if is_broadcast else refusal:
        for step in range(3 * EVERY):
            run_backward(model, step, rank)
            optimizer.step()
        handle.finish()
    if is_broadcast or rank == 0:
        torch.testing.assert_close(model.state_dict(), loaded)


@on_ranks(2, pipeline=("recipe", "delayed", "gossip"), check=("every_step", "first"))
def test_a_first_forward_pass_may_write_other_rows_on_each_rank(rank, n, pipeline, check):
    torch.manual_seed(0)
    table = nn.Embedding(1000, 4, max_norm=0.1)
    expected = table.weight.detach().double()
    expected[1:3] *= (1 + 0.1 / expected[1:3].norm(dim=1, keepdim=True)) / 2  # one of two ranks rescales each
    optimizer = torch.optim.SGD(table.parameters(), 0.0)
    handle = pc.attach(PIPELINES[pipeline], table, optimizer, check=check)
    table(torch.tensor([1 + rank]))
    for _ in range(12):
        optimizer.step()
    handle.finish()
    torch.testing.assert_close(table.weight, expected.float())


@on_ranks(2)
def test_an_edit_of_a_frozen_parameter_stays_when_it_is_trained_again(rank, n):
    model, optimizer, _ = start(lr=LR)
    train(model, optimizer, rank, range(6))
    model[0].weight.requires_grad_(False)
    train(model, optimizer, rank, range(6, 14))
    model[0].weight.data.zero_()
    train(model, optimizer, rank, range(14, 18))
    model[0].weight.requires_grad_(True)
    assert torch.equal(*gather_objects(train(model, optimizer, rank, range(18, 32))))
    assert model[0].weight.abs().max() < 100 * LR


@on_ranks(2)
def test_an_edit_with_nan_does_not_reach_the_global_weights(rank, n):
    model, optimizer, _ = start(f"chain(diloco({EVERY}), skip_nonfinite(zeros=True), ring_reduce())")
    expected = train(model, optimizer, rank, range(4))
    if rank:
        model.load_state_dict({name: x * torch.nan for name, x in model.state_dict().items()})
    assert torch.equal(train(model, optimizer, rank, range(4, 8)), expected)


@on_ranks(3)
def test_a_robust_pipeline_does_not_average_one_ranks_edit(rank, n):
    model, optimizer, _ = start(f"chain(diloco({EVERY}), median_avg())", 0.0)
    expected = train(model, optimizer, rank, range(2))
    model[0].weight.data.add_(1e6 * (rank == 0))
    assert torch.equal(train(model, optimizer, rank, range(2, 8)), expected)


@on_ranks(4, kind=("fsdp", "slices"))
def test_an_edit_stays_in_a_model_of_two_ranks(rank, n, kind):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))
    model = build_model()
    if kind == "fsdp":
        wrapper = fully_shard(model, mesh=mesh["local"])
    else:
        wrapper = DistributedDataParallel(model, process_group=mesh.get_group("local"))
    optimizer = torch.optim.SGD(model.parameters(), LR)
    with mock.patch("ptcollect.adapters.parameters.slices.is_large", return_value=True):
        handle = pc.attach(DILOCO, wrapper, optimizer, group=mesh.get_group("node"))
    assert bool(handle.list_sliced_parameters()) == (kind == "slices")
    for step in range(24):
        if step == 6:
            nn.init.zeros_(model[0].weight)
        run_backward(wrapper, step, rank)
        optimizer.step()
    weight = model[0].weight.full_tensor() if kind == "fsdp" else model[0].weight
    assert weight.abs().max() < 100 * LR
    assert kind == "fsdp" or torch.equal(handle.state["diloco"]["anchor"]["0.weight"], weight)


@on_ranks(2)
def test_a_delayed_round_blocks_only_for_an_edit(rank, n):
    model, optimizer, handle = start(DELAYED, LR)
    train(model, optimizer, rank, range(8))
    with mock.patch.object(edit_rounds, "send_control") as vote:
        with mock.patch.object(edit_rounds, "average_replicas") as average:
            train(model, optimizer, rank, range(8, 16))
        assert not average.called
        prune(model)
        train(model, optimizer, rank, range(16, 24))
    assert not vote.called
    handle.finish()


@on_ranks(2, shares_memory=(False, True))
def test_an_optimizer_without_the_models_parameters_raises_unless_it_has_their_memory(rank, n, shares_memory):
    model = build_model()
    copies = [nn.Parameter(param.detach() if shares_memory else param.detach().clone()) for param in model.parameters()]
    optimizer = torch.optim.SGD(copies, 0.1)
    pc.attach(f"chain(local_sgd({EVERY}), ring_reduce())", model, optimizer)
    for step in range(EVERY):
        run_backward(model, step, rank)
        for param, each in zip(model.parameters(), copies, strict=True):
            each.grad = param.grad
        if not shares_memory:
            with pytest.raises(pc.PipelineError, match=r"SGD holds none of the model's parameters.*attach to a module"):
                optimizer.step()
        else:
            optimizer.step()
    assert torch.equal(*gather_objects(flatten(model)))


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


def run_loop(loop, every, rank, *, attaches):
    """Without `attaches`, the pipeline is called directly, and takes every change for training."""
    pipeline, model, memory = pc.parse(f"chain(diloco({every}, {OUTER}), ring_reduce())"), build_model(), {}
    held = [p for p in model.parameters() if p is not model[2].bias or loop is not update_the_bias_by_hand]
    optimizer, state = torch.optim.SGD(held, 0.05), pipeline.init(model)
    handle = pc.attach(pipeline, model, optimizer) if attaches else None
    torch.manual_seed(rank)
    for step in range(24):
        train(model, optimizer, rank, [step])
        if not attaches:
            state = pc.sync_params(pipeline, dict(model.named_parameters()), state)
        with torch.no_grad():
            loop(model, step, memory)
    return model, handle.state if attaches else state


@on_ranks(2, loop=LOOPS, every=(1, 3))
@pytest.mark.filterwarnings("ignore:.*undoes that round")
def test_a_false_alarm_does_little_harm(rank, n, loop, every):
    expected, loss = (compute_test_loss(run_loop(LOOPS[loop], every, rank, attaches=x)[0]) for x in (False, True))
    assert loss < 1.25 * expected


def swap_weights(model, step, memory):
    weights = copy.deepcopy(model.state_dict())
    model.load_state_dict(build_model(1).state_dict())
    model.load_state_dict(weights)


def write_nothing(model, step, memory):
    pass


WITHOUT_EDITS = {x.__name__: x for x in (write_nothing, swap_weights, perturb_and_restore, update_the_bias_by_hand)}


@on_ranks(2, loop=WITHOUT_EDITS, every=(1, 3))
def test_a_loop_without_edits_has_the_bits_of_a_direct_call(rank, n, loop, every):
    models = [run_loop(WITHOUT_EDITS[loop], every, rank, attaches=each)[0] for each in (False, True)]
    assert torch.equal(*map(flatten, models))


def mask(model, step, memory):
    model[0].weight[:, ::2] = 0


HABITS = {loop.__name__: loop for loop in (clamp, normalize, mask, decay, clamp_and_evaluate_other_weights)}


@on_ranks(2, loop=HABITS, every=(1, 3))
def test_a_write_in_every_step_costs_the_outer_momentum_at_most_once(rank, n, loop, every):
    with mock.patch.object(edit_rounds, "average_replicas", wraps=edit_rounds.average_replicas) as average:
        _, state = run_loop(HABITS[loop], every, rank, attaches=True)
    assert average.call_count <= 1
    assert state["diloco"]["outer"]["momentum"]["0.weight"].any()


@on_ranks(2, entry=("attach", "sync_params"), is_in_step=(False, True))
def test_lookahead_warns_unless_it_is_a_part_of_the_step(rank, n, entry, is_in_step):
    pipeline, model = pc.parse(f"chain(diloco(12, {OUTER}), ring_reduce())"), build_model()
    optimizer, state = torch.optim.Adam(model.parameters(), 1e-4), pipeline.init(model)
    slow = []

    @torch.no_grad()
    def pull_back(*_):
        if step % 12 == 0:
            slow[:] = [param.clone() for param in model.parameters()]
        for param, each in zip(model.parameters(), slow, strict=True) if step % 12 == 10 else ():
            param.lerp_(each, 0.5)

    if is_in_step:
        optimizer.register_step_post_hook(pull_back)
    handle = pc.attach(pipeline, model, optimizer) if entry == "attach" else None
    with nullcontext() if is_in_step else pytest.warns(UserWarning, match="register_step_post_hook"):
        for step in range(120):
            train(model, optimizer, rank, [step])
            if not is_in_step:
                pull_back()
            state = handle.state if handle else pc.sync_params(pipeline, model, state)


@on_ranks(2)
def test_sync_params_votes_on_the_group_of_each_call(rank, n):
    pipeline, model = pc.parse(DILOCO), build_model()
    optimizer, state = torch.optim.SGD(model.parameters(), 0.05), pipeline.init(model)
    for first in (0, EVERY):
        group = torch.distributed.new_group()
        for step in range(first, first + EVERY):
            train(model, optimizer, rank, [step])
            state = pc.sync_params(pipeline, model, state, group=group)
        torch.distributed.destroy_process_group(group)
    assert torch.equal(*gather_objects(flatten(model)))
