"""Tests that error feedback is preserved in loops that copy gradients, clear them, and update from the copies.

When gradients are cleared before an optimizer step, ptcollect normally treats them as discarded, and rolls the
residuals back. It must detect that these loops still use the gradients.
"""

import copy

import pytest
import torch

import ptcollect as pc
from tests.adapters import layouts
from tests.adapters.replicas import LR, assert_close, build_model, build_sgd, compute_loss, train
from tests.adapters.test_discarded_gradients import INT2, compare_with_clean_loop, discard_passes, start_run
from tests.support import oracle
from tests.support.ranks import in_turn, on_ranks


def take_copies(model):
    copies = [param.grad.clone() for param in model.parameters()]
    model.zero_grad()
    return copies


class MainGradSGD(torch.optim.Optimizer):
    """SGD that reads gradients from ``param.main_grad``, as Megatron's optimizers do."""

    def step(self):
        for param in self.param_groups[0]["params"]:
            param.data.add_(param.main_grad, alpha=-LR)


def build_update(how, model):
    """Return the optimizer, and a function that clears the gradients and then applies copies of them."""
    params = list(model.parameters())
    masters = [param.detach().clone().requires_grad_() for param in params]
    optimizer = MainGradSGD(params, {}) if how == "main_grad" else torch.optim.SGD(params, LR)
    if how == "master weights":
        optimizer = torch.optim.SGD(masters, LR)

    def update():
        for param, master, grad in zip(params, masters, take_copies(model), strict=True):
            param.main_grad = master.grad = grad
            if how == "by hand":
                param.data.add_(grad, alpha=-LR)
            elif how == "put back":
                param.grad = grad
        if how != "by hand":
            optimizer.step()
        for param, master in zip(params, masters, strict=True) if how == "master weights" else ():
            param.data.copy_(master)
        model.zero_grad()

    return optimizer, update


@on_ranks(2, how=("main_grad", "master weights", "by hand", "put back"), layout=("plain", "ddp"))
def test_updating_from_gradient_copies_matches_a_standard_loop(rank, n, how, layout):
    expected, optimizer, _ = start_run(layout)
    train(expected, optimizer, range(6))
    model = layouts.build(layout)
    optimizer, update = build_update(how, model)
    with layouts.record_warnings() as texts:
        handle = pc.attach(INT2, model, optimizer)
        for step in range(6):
            compute_loss(model, step, rank).backward()
            update()
    assert_close(model, expected, atol=1e-6)
    assert handle.state["step"] == 6
    assert sum("every synchronized backward pass updates the pipeline state" in text for text in texts) <= 1


@on_ranks(2, layout=("plain", "ddp"))
def test_resume_is_bitwise_exact_after_state_rollback_was_disabled(rank, n, layout):
    def start():
        model = layouts.build(layout)
        optimizer, update = build_update("put back", model)
        return model, update, pc.attach(INT2, model, optimizer)

    def take_steps(model, update, steps):
        for step in steps:
            compute_loss(model, 20 + step, rank).neg().backward()
            copies = take_copies(model)
            compute_loss(model, step, rank).backward()
            for param, grad in zip(model.parameters(), copies, strict=True):
                param.grad.add_(grad, alpha=5)
            update()

    with layouts.record_warnings():
        (first, update_first, handle), (second, update_second, resumed) = start(), start()
        take_steps(first, update_first, range(3))
        second.load_state_dict(first.state_dict())
        resumed.load_state_dict(copy.deepcopy(handle.state_dict(gather=False)))
        take_steps(first, update_first, range(3, 5))
        take_steps(second, update_second, range(3, 5))
    assert_close(second, first, atol=0)


@on_ranks(2, layout=("plain", "ddp"))
def test_gradients_restored_before_the_next_backward_count_as_accumulation(rank, n, layout):
    runs = []
    for puts_back in (False, True):
        model, optimizer, _ = start_run(layout)
        for step in range(3):
            compute_loss(model, 30 + step, rank).backward()
            for param, grad in zip(model.parameters(), take_copies(model), strict=True) if puts_back else ():
                param.grad = grad
            compute_loss(model, step, rank).backward()
            optimizer.step()
            model.zero_grad()
        runs.append(model)
    assert_close(*runs, atol=0)


@on_ranks(2, first=(3, 5, 6), layout=in_turn(["plain", "ddp"]))
def test_adding_back_cleared_gradients_warns_in_the_first_step_that_does_it(rank, n, first, layout):
    model, optimizer, handle = start_run(layout)

    def take_step(step):
        compute_loss(model, 20 + step, rank).neg().backward()
        copies = take_copies(model)
        compute_loss(model, step, rank).backward()
        for param, grad in zip(model.parameters(), copies, strict=True) if step >= first else ():
            param.grad.add_(grad, alpha=5)
        optimizer.step()
        model.zero_grad()

    for step in range(first):
        take_step(step)
    assert handle.state["step"] == first
    with pytest.warns(RuntimeWarning, match="clears gradients and then writes others"):
        take_step(first)
    take_step(first + 1)
    assert handle.state["step"] == first + 3


@on_ranks(2, layout=("plain", "ddp", "fsdp"))
def test_weight_change_after_discarded_gradients_disables_state_rollback_and_warns_once(rank, n, layout):
    """If weights change without an optimizer step, clearing gradients no longer rolls the pipeline state back.

    The loop is sharpness-aware minimization (SAM), which perturbs the weights along a gradient that it has cleared.
    """
    model, optimizer, handle = start_run(layout)
    with layouts.record_warnings() as texts:
        for step in range(4):
            compute_loss(model, step, rank).backward()
            moves = take_copies(model)
            with torch.no_grad():
                torch._foreach_add_(list(model.parameters()), moves, alpha=0.05)
            compute_loss(model, step, rank).backward()
            with torch.no_grad():
                torch._foreach_sub_(list(model.parameters()), moves, alpha=0.05)
            optimizer.step()
            model.zero_grad()
    assert ["the weights change without an optimizer step" in text for text in texts] == [True]
    assert handle.state["step"] == 8


@on_ranks(2, layout=("plain", "ddp"))
def test_weight_clipping_after_an_overflow_keeps_state_rollback_enabled(rank, n, layout):
    def start():
        model, scaler = layouts.build(layout), torch.amp.GradScaler("cpu", init_scale=1.0)
        optimizer = build_sgd(model)
        handle = pc.attach(INT2, model, optimizer)
        scaler.scale(torch.inf * compute_loss(model, 0, rank)).backward()
        scaler.step(optimizer)
        model.zero_grad()
        for param in model.parameters():
            param.data.clamp_(-0.3, 0.3)
        return model, optimizer, handle

    compare_with_clean_loop(rank, start, discard_passes, skipped=1)


@on_ranks(2)
def test_discarding_gradients_rolls_back_residuals_only_after_an_optimizer_is_detected(rank, n):
    model, optimizer, handle = start_run("ddp", gives_optimizer=False)
    twin = build_model()
    compute_loss(twin, 50, rank).backward()
    expected = pc.sync_grads(INT2, twin, None)
    compute_loss(model, 50, rank).backward()
    model.zero_grad()
    oracle.same_state(handle.state["error_feedback"], expected["error_feedback"], "state")

    train(model, optimizer, range(1))
    before = copy.deepcopy(handle.state)
    discard_passes(model, 1, rank)
    assert repr(handle.state) == repr(before)
