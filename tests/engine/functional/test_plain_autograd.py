"""Under plain autograd and without a flag, a call has the derivative of one process, or raises in backward."""

import gc
import io
import warnings
import weakref

import pytest
import torch
import torch.distributed as dist
from optree import tree_leaves
from torch.func import grad
from torch.fx.experimental.proxy_tensor import make_fx
from torch.utils.checkpoint import checkpoint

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


def halve(x):
    return x / 2


def through_shards(x):
    own = pc.own_shard(pc.reduce_scatter()(x.expand(2)))
    return pc.gather_shards()(pc.pad_shard(own, like=x.expand(2)))[0]


ROUTES = {
    "call": MEAN,
    "start": lambda x: MEAN.start(x).wait()[0],
    "twice": lambda x: MEAN(MEAN(x)),
    "buffer": through_buffer,
    "in place": lambda x: MEAN(x).mul_(2).div_(2),
    "view": through_view,
    "function": lambda x: Double.apply(MEAN(x)) / 2,
    "as_tensor": lambda x: torch.as_tensor(MEAN(x), dtype=torch.complex128).real,
    "vmap": lambda x: torch.vmap(halve)(MEAN(x).expand(2)).sum(),
    "shards": through_shards,
    "gather": lambda x: pc.all_gather(x).mean(),
    "concatenate": lambda x: pc.all_gather(x.reshape(1), tiled=True).mean(),
    "shift": lambda x: (x + pc.ppermute(x, [(0, 1), (1, 0)])) / 2,
    "buckets": lambda x: sum(pc.chain(pc.bucketize(), pc.ring_reduce())([x / 4, 1.5, x * 0.75])[::2]),
    "donated": lambda x: MEAN(x * 1, donate=True),
    "weight": lambda x: MEAN(x, weight=3),
    "loss scale": lambda x: pc.chain(pc.scale(2.0), MEAN)(x * 2, loss_scale=4.0) / 4,
    "user's map": lambda x: pc.chain(pc.stateless(torch.square), MEAN)(x.sqrt()),
    "params": lambda x: pc.chain(pc.stateless(lambda g, params: g * params), MEAN)(torch.ones_like(x), params=x),
    "one input from another": lambda x: sum(pc.chain(pc.scale(0.25), MEAN)([x, 3 * x])),
    "subclass": lambda x: MEAN(x.as_subclass(Tagged)),
    "checkpoint": lambda x: checkpoint(lambda y: MEAN(y).square().sqrt(), x, use_reentrant=False),
}
STATEFUL = pc.chain(pc.error_feedback(), pc.compress("int8"), MEAN)
REFUSED = {
    "has state": lambda x: STATEFUL.update(x, STATEFUL.init(x))[0],
    "simulate": lambda x: pc.simulate(MEAN, [x, x]).trees[0],
    "captured": lambda x: pc.chain(MEAN, pc.stateless(lambda g: g * x))(x.detach()),
    "state, which": lambda x: pc.scale(lambda step: x / 2).update(x.detach(), {"step": 0})[0],
    "no derivative": pc.median_avg(),
    "donate=True": lambda x: pc.chain(pc.scale(2.0), MEAN)(x * 1, donate=True),
    "random numbers": pc.stateless(lambda g: g * torch.rand(())),
}


class Tagged(torch.Tensor):
    pass


@on_ranks(2)
def test_a_mean_in_the_loss_has_the_gradient_of_one_process(rank, n):
    whole = make_weight()
    normalize(DATA * whole, lambda x: x).backward()
    for name, route in ROUTES.items():
        own = make_weight()
        normalize(DATA[rank] * own, route).backward()
        (gradient,) = torch.autograd.grad(normalize(DATA[rank] * own, route), own)
        torch.testing.assert_close(MEAN([own.grad, gradient]), [whole.grad] * 2, msg=name)


@on_ranks(2)
def test_a_call_without_a_derivative_raises_in_backward_and_names_the_cause(rank, n):
    own = make_weight()
    for cause, route in REFUSED.items():
        with pytest.raises(pc.PipelineError, match=cause):
            normalize(DATA[rank] * own, route).backward()
        with pytest.raises(pc.PipelineError, match=cause):
            torch.autograd.grad(normalize(DATA[rank] * own, route), own)


@on_ranks(2)
def test_weights_and_clipping_have_the_derivatives_of_their_formulas(rank, n):
    def compute_loss(mean):
        return (mean / mean.norm()).sin().sum()

    weights = torch.tensor([2.0, 5.0], dtype=torch.float64, requires_grad=True)
    data = DATA.clone().requires_grad_()
    expected = torch.autograd.grad(n * compute_loss(weights @ data / weights.sum()), (weights, data))
    clipped = pc.chain(MEAN, pc.clip_by_global_norm(1.0))(data[rank], weight=weights[rank])
    for got, wanted in zip(torch.autograd.grad(clipped.sin().sum(), (weights, data)), expected, strict=True):
        torch.testing.assert_close(got[rank], wanted[rank])


@on_ranks(2)
def test_collectives_other_than_a_mean_differentiate_a_bare_parameter(rank, n):
    routes = [
        lambda x: pc.ppermute(x, [(0, 1), (1, 0)]),
        lambda x: pc.all_gather(x)[1 - rank],
        lambda x: pc.all_gather(x, tiled=True).view(2, 2)[1 - rank],
    ]
    for route in routes:
        weight = torch.nn.Parameter(make_weight())
        (route(weight) * DATA[rank]).sum().backward()
        assert torch.equal(weight.grad, DATA[1 - rank])
    weight = make_weight()
    (pc.all_to_all(weight, 0, 0) * DATA[rank]).sum().backward()
    assert torch.equal(weight.grad, DATA[:, rank])


@on_ranks(2)
def test_a_rank_without_a_history_logs_beside_one_with_it_and_later_passes_still_match(rank, n):
    weight = make_weight()
    loss = weight.sum() if rank == 0 else torch.tensor(0.0, dtype=torch.float64)
    assert MEAN(loss).item() == pytest.approx(0.15)
    MEAN(weight * DATA[rank]).sum().backward()
    assert torch.equal(weight.grad, DATA[rank])


@on_ranks(2)
def test_a_leaf_with_a_history_on_one_rank_gets_the_cotangents_of_all(rank, n):
    for pipeline in (MEAN, pc.chain(pc.scale(1.0), MEAN)):
        for absent in (DATA[1], None):
            weight = make_weight()
            (mean,) = pipeline([weight * 3 if rank == 0 else absent], missing="zeros")
            (mean * DATA[rank]).sum().backward()
            torch.testing.assert_close(weight.grad, 3 * DATA.mean(0) if rank == 0 else None)


@on_ranks(2)
def test_backward_passes_in_another_order_raise_also_with_one_flag(rank, n):
    weight, group = make_weight(), dist.new_group()
    results = [MEAN(weight * 2, group=group), MEAN(weight * 3, group=group, differentiable=True)]
    with pytest.raises(pc.TreeMismatchError, match="backward pass"):
        results[rank].sum().backward()


class Logging(torch.nn.Linear):
    def forward(self, x):
        output = super().forward(x)
        size = (0 * output).square().mean().sqrt()  # its derivative is not finite
        return output.sum(), MEAN(size), pc.all_reduce("max")(size), pc.simulate(MEAN, [size]).trees[0]


@on_ranks(2)
def test_backward_skips_logged_results_that_ddp_passes_through_one_node_with_the_loss(rank, n):
    model = torch.nn.parallel.DistributedDataParallel(Logging(2, 1).double(), find_unused_parameters=True)
    model(DATA[rank])[0].backward()
    torch.testing.assert_close(model.module.weight.grad[0], DATA.mean(0))


def test_a_repeated_stage_runs_under_the_autocast_of_its_call():
    weight, matrix = torch.randn(4, 4, requires_grad=True), torch.randn(4, 4)
    with torch.autocast("cpu"):
        result = pc.stateless(lambda g: (g @ matrix).float())(weight * 1)
        expected = (weight @ matrix).float()
    torch.testing.assert_close(*(torch.autograd.grad(each.square().sum(), weight) for each in (result, expected)))


@on_ranks(2)
def test_a_result_that_only_some_ranks_use_is_named_as_the_cause(rank, n):
    weight = make_weight()
    results = [pc.ppermute(weight, [(0, 1)]), pc.ppermute(weight, [(1, 0)])]
    with pytest.raises(pc.TreeMismatchError, match="result is unused"):
        results[rank].sum().backward()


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
    assert not MEAN(torch.nn.Parameter(make_weight())).requires_grad


def test_a_logged_mean_acts_as_its_loss_does():
    weight = make_weight()
    loss = weight.square().sum()
    logged, value = MEAN({"loss": loss})["loss"], loss.item()
    assert type(logged) is torch.Tensor
    file = io.BytesIO()
    torch.save(logged, file)
    file.seek(0)
    copies = [logged, torch.load(file), pc.all_reduce("max")(loss), logged.detach().numpy()]
    assert [each.item() for each in copies] == [value] * len(copies)
    assert f"{logged:.2f}" == "0.29"
    loss.backward()
    assert torch.equal(weight.grad, 2 * weight.detach())


@pytest.mark.parametrize("pipeline", [MEAN, pc.chain(pc.stateless(torch.sin), MEAN), STATEFUL], ids=repr)
def test_a_dropped_result_frees_its_graph_at_once_and_the_state_holds_none(pipeline):
    weight, activation = make_weight(), DATA.clone()
    saved = weakref.ref(activation)
    gc.disable()
    try:
        result, state = pipeline.update((activation * weight).sum(), pipeline.init(weight.sum()))
        del activation
        assert saved() is not None
        del result
        assert saved() is None
    finally:
        gc.enable()
    assert not any(leaf.requires_grad for leaf in tree_leaves(state) if torch.is_tensor(leaf))


def test_a_differentiable_call_refuses_a_state_that_has_dropped_the_history_of_its_weights():
    sync, weight = pc.chain(pc.diloco(1), MEAN), make_weight()
    with pytest.raises(pc.PipelineError, match="differentiable=True to init"):
        sync.update(weight * 3, sync.init(weight * 2), differentiable=True)
    result, _ = sync.update(weight * 3, sync.init(weight * 2, differentiable=False), differentiable=True)
    assert result.requires_grad


def test_a_captured_variable_is_found_in_every_call_whose_input_has_a_history():
    rate = torch.tensor(2.0)
    sync = pc.stateless(lambda g: g * rate)
    for _ in range(4):
        sync(make_weight() * 2).sum().backward()
    rate.requires_grad_()
    with pytest.raises(pc.PipelineError, match="captured"):
        sync(make_weight() * 2).sum().backward()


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


def test_compiled_code_has_the_derivative_or_refuses_the_graph():
    whole, weight = make_weight(), make_weight()
    normalize(DATA * whole, lambda x: x).backward()
    compile_function(lambda w: normalize(DATA * w, MEAN))(weight).backward()
    torch.testing.assert_close(weight.grad, whole.grad)
    halves = pc.gather_shards()
    for function in (lambda w: MEAN(w.sum()), lambda w: halves(w) + 1):
        with pytest.raises(pc.PipelineError, match="detach the input"):
            compile_function(function, fullgraph=True)(weight)


def test_one_graph_keeps_a_running_total_of_the_loss():
    def step(weight, total):
        loss = (DATA * weight).sum()
        return loss, total + MEAN(loss.detach())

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
