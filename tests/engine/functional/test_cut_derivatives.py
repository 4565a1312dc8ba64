"""A derivative that a call drops raises in backward, and its results can be logged as detached tensors can."""

import copy
import gc
import io
import math
import warnings
import weakref

import numpy as np
import pytest
import torch
from torch.func import grad
from torch.fx.experimental.proxy_tensor import make_fx

import ptcollect as pc
from tests.support.ranks import on_ranks

MEAN = pc.average()
DATA = torch.tensor([[1.0, 2.0], [3.0, 5.0]], dtype=torch.float64)


def make_weight():
    return torch.tensor([0.5, -0.2], dtype=torch.float64, requires_grad=True)


def normalize(scores, mean):
    return scores.mean() / mean(scores.square().mean()).sqrt()


def through_buffer(x):
    buffer = torch.zeros(2, dtype=x.dtype)
    buffer[0] = MEAN(x)
    return buffer.sum()


def through_view(x):
    totals = torch.zeros(2, dtype=x.dtype)
    totals[:1] += MEAN(x)
    return totals.sum()


class Double(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return 2 * x

    @staticmethod
    def backward(ctx, cotangent):
        return 2 * cotangent


ROUTES = {
    "call": MEAN,
    "start": lambda x: MEAN.start(x).wait()[0],
    "twice": lambda x: MEAN(MEAN(x)),
    "buffer": through_buffer,
    "in place": lambda x: torch.zeros((), dtype=x.dtype).add_(MEAN(x)),
    "view": through_view,
    "out": lambda x: torch.add(MEAN(x), 1, out=torch.zeros((), dtype=x.dtype)),
    "function": lambda x: Double.apply(MEAN(x)),
    "gather": lambda x: pc.all_gather(x).mean(),
    "concatenate": lambda x: pc.all_gather(MEAN(x).reshape(1), tiled=True).mean(),
    "mean as weight": lambda x: MEAN(x.detach(), weight=MEAN(x)),
    "simulate": lambda x: pc.simulate(MEAN, [x, x]).trees[0],
    "weight": lambda x: MEAN(x.detach(), weight=x),
    "clip": lambda x: pc.clip_by_global_norm(0.1)([x, x.detach()])[1],
    "params": lambda x: pc.stateless(lambda g, params: g + params)(x.detach(), params=x),
    "closure": lambda x: pc.chain(MEAN, pc.stateless(lambda g: g * x))(x.detach()),
    "schedule": lambda x: pc.scale(lambda step: x / 2).update(x.detach(), {"step": 0})[0],
}


@on_ranks(2)
def test_a_mean_in_the_loss_raises_or_has_the_gradient_of_one_process(rank, n):
    whole, own = make_weight(), make_weight()
    normalize(DATA * whole, lambda x: x).backward()
    for route in ROUTES.values():
        with pytest.raises(pc.PipelineError, match="differentiable=True"):
            normalize(DATA[rank] * own, route).backward()
        with pytest.raises(pc.PipelineError, match="differentiable=True"):
            torch.autograd.grad(normalize(DATA[rank] * own, route), own)
    with pytest.raises(pc.PipelineError, match="differentiable=True"):
        Double.apply(MEAN(own.sum())).backward()
    (gradient,) = torch.autograd.grad(normalize(DATA[rank] * own, lambda x: MEAN(x, differentiable=True)), own)
    torch.testing.assert_close(MEAN(gradient), whole.grad)


@pytest.mark.parametrize(
    "constant",
    [
        lambda x: MEAN(x, differentiable=False),
        lambda x: MEAN(x).detach(),
        lambda x: MEAN(x).data,
        lambda x: MEAN(x.detach()),
        lambda x: MEAN([x, x.detach()])[1],
        lambda x: x.detach() * torch.ones_like(MEAN(x)),
        lambda x: x.detach() * (MEAN(x) > 0),
        lambda x: x.detach().type_as(MEAN(x)),
        torch.no_grad()(MEAN),
    ],
)
def test_a_chosen_constant_has_no_derivative(constant):
    weight = make_weight()
    (expected,) = torch.autograd.grad(normalize(DATA * weight, torch.detach), weight)
    normalize((DATA * weight).type_as(MEAN(weight.sum())), constant).backward()
    assert torch.equal(weight.grad, expected)


def test_the_mean_of_a_parameter_is_a_constant():
    assert not MEAN(make_weight()).requires_grad


def test_a_logged_loss_acts_as_a_detached_tensor():
    weight = make_weight()
    loss = weight.square().sum()
    logged, value = MEAN({"loss": loss})["loss"], loss.item()
    history, total, file = torch.zeros(2, dtype=torch.float64), torch.zeros((), dtype=torch.float64), io.BytesIO()
    history[1] = logged
    total += logged
    torch.save(logged, file)
    file.seek(0)
    copies = [logged.cpu().numpy(), np.mean([logged, logged]), torch.stack([logged]).mean().numpy(), history.numpy()[1]]
    copies += [
        total.numpy(),
        float(logged),
        copy.deepcopy(logged),
        torch.load(file),
        torch.stack([logged]).max(0).values,
    ]
    assert [float(each) for each in copies] == [value] * len(copies)
    assert math.exp(logged) == pytest.approx(logged.exp().item())
    assert (repr(logged), f"{logged:.2f}") == (repr(loss.detach()), "0.29")
    loss.backward()
    assert torch.equal(weight.grad, 2 * weight.detach())


def test_logged_losses_keep_no_graph():
    weight, running = make_weight(), 0.0
    for _ in range(3):
        activation = DATA.clone()
        running = 0.9 * running + 0.1 * MEAN((activation * weight).sum())
    saved = weakref.ref(activation)
    del activation
    gc.collect()
    assert saved() is None
    assert not running.requires_grad


def test_a_mean_can_be_updated_in_place_and_become_a_variable():
    weight = make_weight()
    means = MEAN(weight * 2)
    first, _ = means.unbind()
    first += 1
    assert torch.vmap(lambda row: row * means)(DATA).tolist() == [[2, -0.8], [6, -2]]
    means.requires_grad_().square().sum().backward()
    assert means.grad.tolist() == [4, -0.8]


def test_a_state_that_copies_computed_weights_raises_in_backward():
    sync, weight = pc.chain(pc.diloco(1), MEAN), make_weight()
    result, _ = sync.update(weight * 3, sync.init(weight * 2), differentiable=True)
    with pytest.raises(pc.PipelineError, match="differentiable=True"):
        result.sum().backward()


def test_simulate_raises_under_a_derivative():
    with pytest.raises(pc.PipelineError, match=r"use pc\.vmap"):
        grad(lambda x: pc.simulate(MEAN, [x, x]).trees[0] * x)(torch.tensor(1.0))
    assert grad(lambda x: pc.simulate(MEAN, [x.detach()] * 2).trees[0] * x)(torch.tensor(3.0)) == 3


def test_a_tensor_that_is_captured_late_is_found():
    rate = torch.tensor(2.0)
    sync = pc.stateless(lambda g: g * rate)
    for _ in range(5):
        (sync(torch.ones(2)) * make_weight()).sum().backward()
    rate.requires_grad_()
    for result in [sync(torch.ones(2)) for _ in range(6)][-4:]:
        with pytest.raises(pc.PipelineError, match="differentiable=True"):
            result.sum().backward()


@pytest.mark.parametrize("differentiate", [grad, torch.func.jacfwd])
@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_a_schedule_has_a_derivative(differentiate):
    def step(rate):
        sync = pc.chain(MEAN, pc.scale(lambda step: rate / (1 + step)))
        return sync.update(DATA[1], {"step": 1})[0].sum()

    assert differentiate(step)(torch.tensor(0.5, dtype=torch.float64)) == 4
    assert pc.vmap(differentiate(step))(torch.tensor([0.5, 0.1], dtype=torch.float64)).tolist() == [4, 4]


def test_a_tensor_as_the_factor_names_the_schedule():
    with pytest.raises(pc.PipelineError, match=r"scale\(lambda step: factor\)"):
        pc.scale(torch.tensor(0.5))


@on_ranks(2)
def test_a_tensor_that_an_untraced_stage_captures_raises(rank, n):
    def step(rate):
        @pc.reducer(transpose="self")
        async def scaled_sum(x, comm):
            return await comm.all_reduce(x) * rate

        return scaled_sum()(DATA[rank]).sum() + rate

    with pytest.raises(pc.PipelineError, match="that its code has captured"):
        grad(step)(torch.tensor(0.5, dtype=torch.float64))


def test_an_empty_batch_of_gradients_is_clipped():
    grads = {"w": torch.zeros(0, 3), "scalar": torch.zeros(0)}
    torch.testing.assert_close(torch.vmap(pc.clip_by_global_norm(1.0))(grads), grads)


def compile_function(function, **options):
    warnings.filterwarnings("ignore", ".*torch.jit.script")  # from the compiler's imports
    warnings.filterwarnings("ignore", ".*(The .grad attribute|should not be instantiated)")  # the compiler's own
    torch.compiler.reset()
    return torch.compile(function, backend="aot_eager", **options)


@pytest.mark.parametrize("fullgraph", [False, True])
def test_compiled_code_logs_a_loss_and_refuses_a_mean_in_it(fullgraph):
    def compute_losses(weight):
        loss = (DATA * weight).sum()
        return loss, 2 * MEAN(loss)

    weight = make_weight()
    loss, logged = compile_function(compute_losses, fullgraph=fullgraph)(weight)
    loss.backward()
    assert logged.item() == 2 * loss.item()
    assert weight.grad.tolist() == [4, 7]
    with pytest.raises(pc.PipelineError, match="differentiable=True"):
        compile_function(lambda w: normalize(DATA * w, MEAN), fullgraph=fullgraph)(weight).backward()


def test_a_running_mean_in_a_buffer_is_a_constant_once_it_is_loaded():
    weight, norm = make_weight(), torch.nn.BatchNorm1d(2).double()
    saved = copy.deepcopy(norm.state_dict())
    norm.running_var.lerp_(MEAN(weight.square()), 0.1)
    norm.load_state_dict(saved)
    (weight / norm.running_var).sum().backward()
    assert weight.grad.tolist() == [1, 1]


def test_one_graph_keeps_a_running_total_of_the_loss():
    def step(weight, total):
        loss = (DATA * weight).sum()
        return loss, total + MEAN(loss)

    compiled, weight, total = compile_function(step, fullgraph=True), make_weight(), torch.zeros((), dtype=DATA.dtype)
    for _ in range(3):
        loss, total = compiled(weight, total)
        loss.backward()
    assert total.numpy() == pytest.approx(1.8)


def test_one_graph_refuses_a_captured_variable():
    rate = make_weight()
    sync = pc.stateless(lambda g: g * rate)
    with pytest.raises(pc.PipelineError, match="captures a tensor that requires grad"):
        compile_function(lambda g: sync(g) + 1, fullgraph=True)(DATA[0])
    constant = compile_function(lambda g: sync(g, differentiable=False), fullgraph=True)(DATA[0])
    assert torch.equal(constant, DATA[0] * rate.detach())


class Holder:
    def __init__(self):
        self.value, self.unread = torch.ones(1), 0
        self.table = {"value": torch.ones(1)}

    def add(self, g):
        return g + self.value + self.table["value"] + GLOBAL


GLOBAL = torch.zeros(1)


def write_global(holder, x):
    global GLOBAL  # noqa: PLW0603
    GLOBAL = x * 0


WRITES = {
    "attribute": lambda holder, x: setattr(holder, "value", x),
    "item": lambda holder, x: holder.table.update(value=x),
    "tensor": lambda holder, x: holder.value.add_(x),
    "global": write_global,
}


@pytest.mark.parametrize("kind", WRITES)
def test_one_graph_refuses_a_stage_that_would_read_an_old_value(kind):
    holder = Holder()
    sync = pc.chain(MEAN, pc.stateless(holder.add))

    def step(x):
        WRITES[kind](holder, x)
        return sync(x)

    with pytest.raises(pc.PipelineError, match="would read the old value"):
        compile_function(step, fullgraph=True)(torch.ones(1))


def test_one_graph_takes_other_writes_and_later_ones():
    holder = Holder()
    sync = pc.chain(MEAN, pc.stateless(holder.add))

    def step(x):
        holder.unread = x
        holder.value = sync(x)
        return holder.value

    compiled = compile_function(step, fullgraph=True)
    assert [compiled(torch.ones(1)).item() for _ in range(3)] == [3, 5, 7]


@on_ranks(2)
def test_one_graph_of_make_fx_refuses_a_stage_that_would_read_an_old_value(rank, n):
    holder = Holder()
    sync = pc.chain(MEAN, pc.stateless(holder.add))

    def step(x):
        holder.value = x
        return sync(x)

    assert make_fx(lambda x: sync(x + holder.value))(torch.ones(1))(torch.ones(1) * rank) == 3.5
    with pytest.raises(pc.PipelineError, match="would read the old value"):
        make_fx(step)(torch.ones(1))
