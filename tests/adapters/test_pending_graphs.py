"""The round of a skipped step runs at once, unless a forward pass still waits for its backward pass."""

import warnings
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from functools import partial
from types import SimpleNamespace

import numpy as np
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard, register_fsdp_forward_method
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from tests.adapters.replicas import (
    OUTER_LR,
    Reference,
    assert_close,
    assert_equal_on_ranks,
    build_diloco,
    build_model,
    build_sgd,
    compute_loss,
    make_batch,
    train,
)
from tests.adapters.skips import log, start_run
from tests.support.ranks import on_ranks


@on_ranks(2, layout=("plain", "ddp"), bad=((7,), (6, 7)))
def test_no_round_runs_between_forward_and_backward(rank, n, layout, bad):
    """Most operations follow zero_grad, although the forward pass precedes it."""
    model, optimizer, handle = start_run(layout)
    for step in range(12):
        loss = compute_loss(model, step, rank)
        optimizer.zero_grad()
        for _ in range(20):
            loss = loss * (torch.nan if rank and step in bad else 1)
        loss.backward()
        if loss.isfinite():
            optimizer.step()
    assert handle.state["step"] == 12
    assert_equal_on_ranks(model)


@on_ranks(2, kind=("blocks", "blocks, attack", "reentrant", "reentrant, attack", "another thread"))
def test_a_skip_in_a_step_with_a_larger_graph_runs_its_round_at_once(rank, n, kind):
    def run_backward(model, step, rank, scale):
        x = make_batch(model, step, rank).requires_grad_()
        for block in (model[:2], model[2:]):
            x = block(x) if kind == "another thread" else checkpoint(block, x, use_reentrant="reentrant" in kind)
        loss = (x - rank).square().mean() * scale
        for _ in range(step % 4):
            loss = loss + 0
        if kind == "another thread":
            run_on_another_thread(loss.backward)
        else:
            loss.backward()

    def take_varying_step(model, optimizer, step, rank):
        is_bad = (rank, step) == (1, 3)
        if "attack" in kind:
            run_backward(model, step + 40, rank, 1)
            optimizer.zero_grad()
        run_backward(model, step, rank, torch.nan if is_bad else 1)
        if not is_bad:
            optimizer.step()
        optimizer.zero_grad()

    model, optimizer, _ = start_run()
    train(model, optimizer, range(9), take_varying_step)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(9), take_varying_step).models[rank])


METRICS = {
    "loss": lambda model, output, loss: loss * 4,
    "accuracy": lambda model, output, loss: output.max(1),
    "norm": lambda model, output, loss: model[0].weight.norm(),
    "norms": lambda model, output, loss: torch.stack([param.square().sum() for param in model.parameters()]).sum() / 2,
}


def run_on_another_thread(function):
    """As on a GPU, where autograd has a thread for each device."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function).result()


BACKWARDS = {
    "plain": lambda loss: loss.backward(),
    "another thread": lambda loss: run_on_another_thread(loss.backward),
}


@on_ranks(2, metric=METRICS, when=("always", "in the skip"), backward=BACKWARDS)
def test_metrics_are_not_taken_for_a_forward_pass(rank, n, metric, when, backward):
    def take_logged_step(model, optimizer, step, rank):
        is_bad, kept = (rank, step) == (1, 3), []
        optimizer.zero_grad()
        output = model(make_batch(model, step, rank))
        loss = (output - rank).square().mean() * (torch.nan if is_bad else 1)
        BACKWARDS[backward](loss)
        if is_bad or when == "always":
            kept.append(METRICS[metric](model, output, loss))
        optimizer.zero_grad() if is_bad else optimizer.step()
        kept.append(output.max(1))

    model, optimizer, _ = start_run()
    train(model, optimizer, range(9), take_logged_step)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(9), take_logged_step).models[rank])


@on_ranks(2)
def test_a_retained_graph_is_not_taken_for_a_forward_pass(rank, n):
    def take_retaining_step(model, optimizer, step, rank):
        is_bad = (rank, step) == (1, 3)
        loss = compute_loss(model, step, rank) * (torch.nan if is_bad else 1)
        loss.backward(retain_graph=True)
        total = 4 * loss
        if total.isfinite():
            optimizer.step()
        optimizer.zero_grad()

    model, optimizer, _ = start_run()
    train(model, optimizer, range(9), take_retaining_step)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(9), take_retaining_step).models[rank])


RoundingMode = Enum("RoundingMode", ["NEAREST"])


class Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, weight):
        ctx.factors = x, weight  # instead of save_for_backward
        ctx.options = {"scale": np.float32(1), "mode": RoundingMode.NEAREST}
        return x @ weight.T

    @staticmethod
    def backward(ctx, grad):
        return grad @ ctx.factors[1], grad.T @ ctx.factors[0]


def apply_products(model, x):
    for layer in model:
        x = Product.apply(x, layer.weight) + layer.bias if isinstance(layer, torch.nn.Linear) else layer(x)
    return x


WRAPPERS = {
    "eager": lambda model: model,
    "compiled": partial(torch.compile, backend="aot_eager"),
    "function": lambda model: partial(apply_products, model),
    "scripted": torch.jit.script,
}


@on_ranks(2, kind=WRAPPERS, backward=BACKWARDS)
def test_the_graph_of_a_teacher_is_not_taken_for_a_forward_pass(rank, n, kind, backward):
    warnings.filterwarnings("ignore", ".*torch.jit.script")
    teacher = WRAPPERS[kind](build_model(seed=1))

    def take_distilling_step(model, optimizer, step, rank):
        is_bad, x = (rank, step) == (1, 3), make_batch(model, step, rank)
        optimizer.zero_grad()
        target = teacher(x.float())
        loss = (model(x) - target.detach()).square().mean() * (torch.nan if is_bad else 1)
        BACKWARDS[backward](loss)
        optimizer.zero_grad() if is_bad else optimizer.step()

    model, optimizer, _ = start_run()
    train(model, optimizer, range(9), take_distilling_step)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(9), take_distilling_step).models[rank])


@on_ranks(2, other=("probe", "saliency"), backward=BACKWARDS)
def test_another_backward_pass_does_not_hide_a_forward_pass(rank, n, other, backward):
    def run(has_other_pass):
        model, optimizer, _ = start_run()
        probe = build_model(seed=1)
        for step in range(12):
            x = make_batch(model, step, rank)
            loss = model(x).square().mean() * (torch.nan if (rank, step) == (1, 3) else 1)
            if has_other_pass:
                score = (probe if other == "probe" else model)(x.requires_grad_()).square().mean()
                torch.autograd.grad(score, x)
            optimizer.zero_grad()
            BACKWARDS[backward](loss)
            if loss.isfinite():
                optimizer.step()
        return model

    assert_close(run(has_other_pass=True), run(has_other_pass=False), atol=0)


@on_ranks(2, units=("blocks", "root"), call=("compiled", "forward"), clears=("after forward", "in the skip"))
def test_a_sharded_model_whose_forward_hook_does_not_run(rank, n, units, call, clears):
    teacher = build_model(seed=1)

    def run(wrap):
        model, mesh = build_model(), init_device_mesh("cpu", (n, 1), mesh_dim_names=("replicate", "shard"))
        for module in (model[0], model[2], model) if units == "blocks" else (model,):
            fully_shard(module, mesh=mesh)
        if wrap is get_forward:
            register_fsdp_forward_method(model, "forward")
        optimizer = build_sgd(model)
        pc.attach(build_diloco(4), model, optimizer)
        forward = wrap(model)
        for step in range(12):
            loss = forward(make_batch(model, step, rank)).square().mean()
            loss = loss * (torch.nan if (rank, step) == (1, 3) else 1)
            if clears == "after forward":
                optimizer.zero_grad()
            loss.backward()
            target = teacher(make_batch(teacher, step, rank))
            if loss.isfinite():
                optimizer.step()
            if clears == "in the skip":
                optimizer.zero_grad()
            assert target.requires_grad
        return model

    def get_forward(model):
        return model.forward

    assert_close(run(get_forward if call == "forward" else WRAPPERS[call]), run(WRAPPERS["eager"]))


@on_ranks(2)
def test_a_sharded_teacher_within_the_attached_module(rank, n):
    def take_distilling_step(model, optimizer, step, rank):
        is_bad = (rank, step) == (1, 3)
        (compute_loss(model, step, rank) * (torch.nan if is_bad else 1)).backward()
        target = teacher(make_batch(teacher, step, rank))
        if not is_bad:
            optimizer.step()
        optimizer.zero_grad()
        assert target.requires_grad

    model, teacher = build_model(), build_model(seed=1)
    mesh = init_device_mesh("cpu", (n, 1), mesh_dim_names=("replicate", "shard"))
    both = torch.nn.ModuleList(fully_shard(module, mesh=mesh) for module in (model, teacher))
    optimizer = build_sgd(model)
    pc.attach(build_diloco(4), both, optimizer)
    train(model, optimizer, range(7), take_distilling_step)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(7), take_distilling_step).models[rank])


@on_ranks(2, backward=BACKWARDS)
def test_the_features_of_a_finished_probe_are_not_taken_for_a_forward_pass(rank, n, backward):
    def take_explained_step(model, optimizer, step, rank):
        is_bad = (rank, step) == (1, 3)
        BACKWARDS[backward](compute_loss(model, step, rank) * (torch.nan if is_bad else 1))
        features = model[:4](make_batch(model, step, rank))
        score = model[4](features)[:, 0].sum()
        torch.autograd.grad(score, features)
        if not is_bad:
            optimizer.step()
        optimizer.zero_grad()

    model, optimizer, _ = start_run()
    train(model, optimizer, range(9), take_explained_step)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(9), take_explained_step).models[rank])


class Recompute(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, holder):
        ctx.holder = holder
        ctx.save_for_backward(x)
        return holder.model(x)

    @staticmethod
    def backward(ctx, grad):
        with torch.enable_grad():
            ctx.holder.model(ctx.saved_tensors[0].detach()).backward(grad)
        return None, None


def recompute_by_closure(model, x):
    class Closure(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            ctx.save_for_backward(x)
            return model(x)

        @staticmethod
        def backward(ctx, grad):
            with torch.enable_grad():
                model(ctx.saved_tensors[0].detach()).backward(grad)

    return Closure.apply(x)


RECOMPUTATIONS = {
    "object": lambda model, x: Recompute.apply(x, SimpleNamespace(model=model)),
    "closure": recompute_by_closure,
}


@on_ranks(2, through=RECOMPUTATIONS)
def test_a_function_that_reaches_the_model_indirectly(rank, n, through):
    def run(forward):
        model, optimizer, _ = start_run()
        for step in range(12):
            loss = forward(model, make_batch(model, step, rank).requires_grad_()).square().mean()
            optimizer.zero_grad()
            (loss * (torch.nan if (rank, step) == (1, 3) else 1)).backward()
            if (rank, step) != (1, 3):
                optimizer.step()
        return model

    assert_close(run(RECOMPUTATIONS[through]), run(FORWARDS["same"]))


@on_ranks(2, kind=("eager", "compiled", "function"), backward=BACKWARDS)
def test_a_probe_on_the_output_does_not_hide_a_forward_pass(rank, n, kind, backward):
    def run(has_probe):
        model, optimizer, _ = start_run()
        forward, probe = WRAPPERS[kind](model), build_model(seed=1)
        for step in range(12):
            output = forward(make_batch(model, step, rank))
            loss = output.square().mean() * (torch.nan if (rank, step) == (1, 3) else 1)
            if has_probe:
                probe_loss = probe(output).square().mean()
                probe_loss.backward(inputs=list(probe.parameters()))
            optimizer.zero_grad()
            BACKWARDS[backward](loss)
            if loss.isfinite():
                optimizer.step()
        return model

    assert_close(run(has_probe=True), run(has_probe=False), atol=0)


@on_ranks(2, kind=("scripted", "function"), clears=("after forward", "in the skip"), backward=BACKWARDS)
def test_a_forward_pass_that_hides_its_saved_tensors(rank, n, kind, clears, backward):
    def run(wrap):
        model, optimizer, _ = start_run()
        forward = wrap(model)
        for step in range(12):
            is_bad = (rank, step) == (1, 7)
            output = forward(make_batch(model, step, rank))
            loss = output.square().mean() * (torch.nan if is_bad else 1)
            if clears == "after forward":
                optimizer.zero_grad()
            BACKWARDS[backward](loss)
            if not is_bad:
                optimizer.step()
            if clears == "in the skip":
                optimizer.zero_grad()
        return model

    warnings.filterwarnings("ignore", ".*torch.jit.script")
    assert_close(run(WRAPPERS[kind]), run(WRAPPERS["eager"]))


@on_ranks(2, kind=("scripted", "function"), backward=BACKWARDS)
def test_a_metric_of_a_used_graph_that_hides_its_saved_tensors(rank, n, kind, backward):
    def run(wrap):
        model, optimizer, _ = start_run()
        forward = wrap(model)
        for step in range(12):
            is_bad = (rank, step) == (1, 7)
            output = forward(make_batch(model, step, rank))
            loss = output.square().mean() * (torch.nan if is_bad else 1)
            BACKWARDS[backward](loss)
            metric = torch.nn.functional.smooth_l1_loss(output, torch.ones_like(output))
            if not is_bad:
                optimizer.step()
            optimizer.zero_grad()
            assert metric.requires_grad
        return model

    def hide(model):
        if kind == "scripted":
            return torch.jit.script(model)
        return lambda x: Product.apply(x, model[0].weight)

    def show(model):
        return model if kind == "scripted" else lambda x: x @ model[0].weight.T

    warnings.filterwarnings("ignore", ".*torch.jit.script")
    assert_close(run(hide), run(show))


FORWARDS = {
    "same": lambda model, x: model(x),
    "longer": lambda model, x: sum([model(x)] * 30) / 30,
    "checkpoint": partial(checkpoint, use_reentrant=False),
    "reentrant": lambda model, x: checkpoint(model, x.requires_grad_(), use_reentrant=True),
}


@on_ranks(2, bad=(2, 3), forward=FORWARDS, backward=BACKWARDS)
def test_no_round_runs_between_the_forward_and_backward_passes_of_a_retry(rank, n, bad, forward, backward):
    def take_retried_step(model, optimizer, step, rank, log=lambda: None):
        is_bad = (rank, step) == (1, bad)
        optimizer.zero_grad()
        BACKWARDS[backward](compute_loss(model, step, rank) * (torch.nan if is_bad else 1))
        if is_bad:
            loss = FORWARDS[forward](model, make_batch(model, step, rank)).square().mean()
            optimizer.zero_grad()
            BACKWARDS[backward](loss)
        optimizer.step()
        log()

    model, optimizer, _ = start_run()
    train(model, optimizer, range(9), partial(take_retried_step, log=log))
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(9), take_retried_step).models[rank])
