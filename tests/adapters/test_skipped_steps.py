"""Under a parameter pipeline, a step that a rank skips for a non-finite gradient counts, and other discards do not."""

import itertools
import warnings
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from ptcollect.integrations.parts import load_parts, save_part
from tests.adapters import layouts
from tests.adapters.replicas import (
    OUTER_LR,
    Reference,
    assert_close,
    assert_equal_on_ranks,
    build_diloco,
    build_gan,
    build_gan_optimizers,
    build_sgd,
    compute_loss,
    load,
    make_batch,
    save_on_first_rank,
    take_step,
    train,
)
from tests.support.ranks import in_turn, on_ranks


def clear_gradients(model, optimizer, how):
    if how == "assignment":
        for param in model.parameters():
            param.grad = None
    elif how == "optimizer":
        optimizer.zero_grad()
    else:
        model.zero_grad(set_to_none=how == "module")


def take_guarded_step(model, optimizer, step, rank, bad, how="optimizer", passes=1, between=lambda: None):
    """The gradient of `rank` is NaN in the steps `bad[rank]`."""
    is_bad = step in bad.get(rank, ())
    clear_gradients(model, optimizer, how)
    for index in range(passes):
        (compute_loss(model, step + 20 * index, rank) * (torch.nan if is_bad else 1)).backward()
    between()
    if not is_bad:
        optimizer.step()


def start_run(layout="plain", every=4):
    model = layouts.build(layout)
    optimizer = build_sgd(model)
    return model, optimizer, layouts.attach(layout, build_diloco(every), model, optimizer)


SKIPS = {"first": {1: [0]}, "round": {1: [3]}, "in a row": {0: [2, 3, 4]}, "last": {1: [7]}, "both": {0: [1], 1: [5]}}


@on_ranks(2, when=SKIPS, how=("optimizer", "in place"), layout=in_turn(["plain", "ddp"]), passes=in_turn([1, 1, 3]))
def test_a_skipped_step_counts(rank, n, when, how, layout, passes):
    model, optimizer, handle = start_run(layout)
    function = partial(take_guarded_step, bad=SKIPS[when], how=how, passes=passes)
    train(model, optimizer, range(8), function)
    handle.finish()
    assert handle.state["step"] == 8
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(8), function).models[rank])


@on_ranks(2, when=SKIPS, order=("assignment", "forward first"))
def test_where_the_weights_are_in_use_the_round_waits_for_the_next_step(rank, n, when, order):
    def clear_after_forward(model, optimizer, step, rank, bad):
        loss = compute_loss(model, step, rank) * (torch.nan if step in bad.get(rank, ()) else 1)
        optimizer.zero_grad()
        loss.backward()
        if loss.isfinite():
            optimizer.step()

    model, optimizer, handle = start_run()
    function = partial(take_guarded_step, how=order) if order == "assignment" else clear_after_forward
    train(model, optimizer, range(12), partial(function, bad=SKIPS[when]))
    assert handle.state["step"] == 12
    assert_equal_on_ranks(model)


@on_ranks(2, when=("round", "in a row", "both"))
def test_a_skip_counts_if_most_parameters_are_unused(rank, n, when):
    def take_partial_step(model, optimizer, step, rank):
        first_layer = torch.nn.Sequential(model[0], torch.nn.AdaptiveAvgPool1d(4))
        take_guarded_step(first_layer, optimizer, step, rank, SKIPS[when])

    model, optimizer, handle = start_run()
    train(model, optimizer, range(8), take_partial_step)
    handle.finish()
    assert handle.state["step"] == 8
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(8), take_partial_step).models[rank])


@on_ranks(4, layout=("hsdp", "nodes"))
def test_a_replica_skips_as_one(rank, n, layout):
    """Under HSDP only one rank's shard is not finite."""
    model, optimizer, handle = start_run(layout)
    for step in range(8):
        optimizer.zero_grad()
        compute_loss(model, step, rank).backward()
        if step != 3 or rank < 2:
            optimizer.step()
        elif rank == 3 or layout == "nodes":
            grad = next(model.parameters()).grad
            (grad.to_local() if layout == "hsdp" else grad)[0, 0] = torch.inf
    assert handle.state["step"] == 8
    assert_equal_on_ranks(model)


@on_ranks(2, bad=(0, 2, 3), by=in_turn(["torch", "ptcollect"]))
def test_ranks_that_agree_to_skip_stay_in_step(rank, n, bad, by):
    model, optimizer, handle = start_run()
    for step in range(9):
        optimizer.zero_grad()
        loss = compute_loss(model, step, rank) * (torch.nan if (step, rank) == (bad, 1) else 1)
        loss.backward()
        total = loss.detach().clone()
        dist.all_reduce(total) if by == "torch" else total.copy_(pc.ring_reduce()(total))
        if total.isfinite():
            optimizer.step()
    handle.finish()
    assert handle.state["step"] == 8
    assert_equal_on_ranks(model)


@on_ranks(2, bad=(2, 3), layout=("plain", "ddp"), passes=in_turn([1, 2]))
def test_ranks_that_agree_before_backward_stay_in_step(rank, n, bad, layout, passes):
    model, optimizer, handle = start_run(layout)
    for step in range(9):
        total = torch.zeros(())
        for index in range(passes):
            loss = compute_loss(model, step + 20 * index, rank) * (torch.nan if (step, rank) == (bad, 1) else 1)
            total += loss.detach()
            dist.all_reduce(total)
            loss.backward()
        if total.isfinite():
            optimizer.step()
        optimizer.zero_grad()
    handle.finish()
    assert handle.state["step"] == 8
    assert_equal_on_ranks(model)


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


def log():
    dist.all_reduce(torch.ones(1))


@on_ranks(2, bad=((3,), (4, 6, 8, 10, 11)), layout=("plain", "ddp"))
def test_a_loop_that_logs_in_every_iteration(rank, n, bad, layout):
    def take_logged_step(model, optimizer, step, rank, log=lambda: None):
        if layout == "plain":  # its forward pass is not seen, so a collective after zero_grad may be a vote
            optimizer.zero_grad()
        loss = compute_loss(model, step, rank) * (torch.nan if rank and step in bad else 1)
        loss.backward()
        assert (2 * loss).requires_grad  # autograd records an operation after backward
        if loss.isfinite():
            optimizer.step()
        optimizer.zero_grad()
        log()

    model, optimizer, _ = start_run(layout)
    train(model, optimizer, range(13), partial(take_logged_step, log=log))
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(13), take_logged_step).models[rank])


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


class Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, weight):
        ctx.factors = x, weight  # instead of save_for_backward
        return x @ weight.T

    @staticmethod
    def backward(ctx, grad):
        return grad @ ctx.factors[1], grad.T @ ctx.factors[0]


def apply_products(model, x):
    for layer in model:
        x = Product.apply(x, layer.weight) + layer.bias if isinstance(layer, torch.nn.Linear) else layer(x)
    return x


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
    wrap = torch.jit.script if kind == "scripted" else lambda model: partial(apply_products, model)
    assert_close(run(wrap), run(lambda model: model))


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


@on_ranks(2, how=("fullgraph", "error_on_graph_break"))
def test_zero_grad_breaks_no_graph_where_that_would_raise(rank, n, how):
    model, _, _ = start_run()
    compute_loss(model, 0, rank).backward()

    def clear_and_forward(x):
        model.zero_grad()
        return model(x)

    with torch._dynamo.error_on_graph_break(how != "fullgraph"):
        torch.compile(clear_and_forward, backend="eager", fullgraph=how == "fullgraph")(make_batch(model, 1, rank))
    assert model[0].weight.grad is None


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


@on_ranks(2, owner=("optimizer", "module"), layout=in_turn(["plain", "ddp"]))
def test_a_skip_within_a_compiled_step_counts(rank, n, owner, layout):
    def use_batch(model, optimizer, x):
        loss = model(x).square().mean()
        loss.backward()
        if loss.isfinite():
            optimizer.step()
        (optimizer if owner == "optimizer" else model).zero_grad()

    def take_guarded_step(model, optimizer, step, rank, use_batch=use_batch):
        use_batch(model, optimizer, make_batch(model, step, rank) * (torch.nan if (rank, step) == (1, 3) else 1))

    warnings.simplefilter("ignore")  # of dynamo, on graph breaks
    torch.compiler.reset()
    model, optimizer, _ = start_run(layout)
    train(model, optimizer, range(9), partial(take_guarded_step, use_batch=torch.compile(use_batch, backend="eager")))
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(9), take_guarded_step).models[rank])


@on_ranks(2, is_compiled_first=(False, True))
def test_the_forward_pass_of_a_compiled_ddp_is_seen(rank, n, is_compiled_first):
    def take_logged_step(model, optimizer, step, rank, log=lambda: None):
        is_bad = (rank, step) == (1, 5)
        (compute_loss(model, step, rank) * (torch.nan if is_bad else 1)).backward()
        if not is_bad:
            optimizer.step()
        optimizer.zero_grad()
        log()

    warnings.filterwarnings("ignore", "The .grad attribute")  # dynamo reads it after a graph break
    model = layouts.build("ddp")
    optimizer, compiled = build_sgd(model), torch.compile(model, backend="eager")
    handle = pc.attach(build_diloco(4), compiled if is_compiled_first else model, optimizer)
    train(compiled, optimizer, range(7), partial(take_logged_step, log=log))
    assert handle.state["step"] == 7
    train(compiled, optimizer, range(7, 9), partial(take_logged_step, log=log))
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(9), take_logged_step).models[rank])


def step_without_gradients(model, optimizer, step, rank, is_bad):
    (compute_loss(model, step, rank) * (torch.nan if is_bad else 1)).backward()
    if is_bad:
        optimizer.zero_grad()
    optimizer.step()


def step_in_closure(model, optimizer, step, rank, is_bad):
    def evaluate():
        (compute_loss(model, step, rank) * (torch.nan if is_bad else 1)).backward()
        if is_bad:
            optimizer.zero_grad()

    optimizer.step(evaluate)


def drop_micro_batch(model, optimizer, step, rank, is_bad):
    for index in range(3):
        (compute_loss(model, step + index, rank) * (torch.nan if is_bad and index == step % 3 else 1)).backward()
        if is_bad and index == step % 3:
            optimizer.zero_grad()
    optimizer.step()


def repeat_step(model, optimizer, step, rank, is_bad):
    if is_bad and step % 4 < 3:  # before a round it is taken for a skip
        (compute_loss(model, step, rank) * torch.nan).backward()
        optimizer.zero_grad()
    compute_loss(model, step, rank).backward()
    optimizer.step()


@on_ranks(2, loop=(step_without_gradients, step_in_closure, drop_micro_batch, repeat_step))
def test_a_loop_that_steps_equally_often_on_all_ranks_counts_nothing_more(rank, n, loop):
    def take_logged_step(model, optimizer, step, rank, log=lambda: None):
        loop(model, optimizer, step, rank, rank == 1 and step in (5, 6, 7, 11))
        optimizer.zero_grad()
        log()

    model, optimizer, handle = start_run()
    train(model, optimizer, range(13), partial(take_logged_step, log=log))
    assert handle.state["step"] == 13
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(13), take_logged_step).models[rank])


@on_ranks(2, bad=(0, 5))
def test_gradients_left_by_a_generator_that_overflows_are_no_skip_of_the_critic(rank, n, bad):
    model = build_gan()
    critic_optimizer, generator_optimizer = build_gan_optimizers(model)
    handle = pc.attach(build_diloco(4), model, [generator_optimizer, critic_optimizer])
    for step in range(8):
        for _ in range(2):
            take_step(model[1], critic_optimizer, step, rank)
        model.zero_grad()
        loss = model[1](model[0](torch.ones(4))).sum() * (torch.inf if (step, rank) == (bad, 1) else 1)
        loss.backward()
        if loss.isfinite():
            generator_optimizer.step()
        model.zero_grad()
        log()
    assert handle.state["step"] == 16


@on_ranks(2, pause=("checkpoint", "averaged"))
def test_a_pause_between_passes_is_no_step(rank, n, pause):
    model, optimizer, handle = start_run()
    for step in range(8):
        optimizer.zero_grad()
        for _ in range(2):
            compute_loss(model, step, rank).backward()
            log()
            if pause == "averaged":
                with handle.averaged():
                    model.eval()
            elif rank == 0:
                handle.state_dict(gather=False)
        optimizer.step()
    assert handle.state["step"] == 8


@on_ranks(2, kind=("one rank", "overflow", "averaged"))
def test_other_discarded_passes_do_not_count(rank, n, kind):
    """One rank explains its model; an attack overflows; an evaluation runs backward on the average."""
    model, optimizer, handle = start_run()
    for step in range(8):
        if kind == "averaged":
            with handle.averaged():
                (compute_loss(model, 9, rank) * torch.nan).backward()
                model.zero_grad()
        elif kind == "overflow" or (rank == 0 and step % 3 == 1):
            (compute_loss(model, 9, rank) * (torch.inf if (kind, step, rank) == ("overflow", 5, 1) else 1)).backward()
        take_step(model, optimizer, step, rank)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(8)).models[rank])
    assert handle.state["step"] == 8


@on_ranks(2, last=(2, 3))
def test_a_checkpoint_right_after_a_skip_holds_it(rank, n, last):
    function = partial(take_guarded_step, bad={1: [last]})
    model, optimizer, handle = start_run()
    train(model, optimizer, range(last + 1), function)
    saved = save_on_first_rank(handle)
    model, optimizer, handle = start_run()
    load(saved, handle)
    train(model, optimizer, range(last + 1, 8), function)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(8), function).models[rank])


def train_until(model, optimizer, steps, rank, bad, after_step=lambda step: None):
    """Count only successful steps. The gradient of `rank` is NaN in its iterations `bad[rank]`."""
    step = 0
    for iteration in itertools.count():
        optimizer.zero_grad()
        loss = compute_loss(model, iteration, rank) * (torch.nan if iteration in bad.get(rank, ()) else 1)
        loss.backward()
        if loss.isfinite():
            optimizer.step()
            step += 1
            after_step(step)
        if step == steps:
            return


REPEATS = {"once": {1: [1]}, "round": {1: [3]}, "twice": {1: [1, 5]}, "both": {0: [2], 1: [0, 1]}}


@on_ranks(2, when=REPEATS, steps=(6, 7, 8), end=("finish", "state_dict"), layout=in_turn(["plain", "ddp"]))
def test_a_loop_that_counts_only_successful_steps_ends_in_step(rank, n, when, steps, end, layout):
    model, optimizer, handle = start_run(layout)
    train_until(model, optimizer, steps, rank, REPEATS[when])
    getattr(handle, end)()
    handle.finish()
    assert_equal_on_ranks(model)
    handle.state_dict()
    assert handle.state["step"] == steps + (when == "both")  # a skip that all ranks have had stays counted


@on_ranks(2)
def test_a_rank_that_stops_early_after_another_has_skipped_is_still_reported(rank, n):
    model, optimizer, handle = start_run()
    function = partial(take_guarded_step, bad={1: [1]})
    train(model, optimizer, range(7), function)
    with pytest.raises(pc.TreeMismatchError, match="same number of optimizer steps"):
        train(model, optimizer, range(7, 12), function) if rank else handle.finish()


@on_ranks(4, layout=("hsdp", "nodes"), steps=(6, 7))
def test_sharded_replicas_that_count_only_successful_steps_end_in_step(rank, n, layout, steps):
    model, optimizer, handle = start_run(layout)
    train_until(model, optimizer, steps, rank, {2: [1], 3: [1]})
    handle.finish()
    handle.state_dict()
    assert handle.state["step"] == steps
    assert_equal_on_ranks(model)


@on_ranks(2, bad=([7], [7, 8], [5, 8]), every=(1, 4))
def test_a_step_that_is_repeated_after_its_round_has_run_counts_once(rank, n, bad, every):
    model, optimizer, handle = start_run(every=every)
    train_until(model, optimizer, 16, rank, {1: bad}, lambda step: log())
    assert handle.state["step"] == 16
    assert_equal_on_ranks(model)


@on_ranks(2, bad=(0, 6), index=(0, 1))
def test_a_micro_batch_that_was_taken_for_a_step_is_taken_back(rank, n, bad, index):
    """It is dropped in the first step, or right after a short one."""

    def take_logged_step(model, optimizer, step, rank, log=lambda: None):
        for each in range(1 if step == 5 else 3):
            is_bad = (step, each, rank) == (bad, index, 1)
            (compute_loss(model, step + each, rank) * (torch.nan if is_bad else 1)).backward()
            if is_bad:
                optimizer.zero_grad()
        optimizer.step()
        optimizer.zero_grad()
        if step % 5 == 4:
            log()

    model, optimizer, handle = start_run(every=5)
    train(model, optimizer, range(12), partial(take_logged_step, log=log))
    assert handle.state["step"] == 12
    assert_close(model, Reference(n, 5, OUTER_LR).train(range(12), take_logged_step).models[rank])


@on_ranks(2, bad=([0], [1], [2], [0, 2]))
def test_a_step_that_is_repeated_before_the_loop_is_known_counts_once(rank, n, bad):
    model, optimizer, handle = start_run(every=5)
    train_until(model, optimizer, 10, rank, {1: bad}, lambda step: log())
    assert handle.state["step"] == 10
    assert_equal_on_ranks(model)


@on_ranks(2)
def test_a_skip_stays_counted_if_a_later_step_has_more_passes(rank, n):
    def function(model, optimizer, step, rank):
        take_guarded_step(model, optimizer, step, rank, {1: [5]}, passes=2 if step % 4 == 3 else 1)

    model, optimizer, _ = start_run()
    train(model, optimizer, range(12), function)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(12), function).models[rank])


@on_ranks(2, steps=(10, 11, 12, 13, 15), end=in_turn(["finish", "state_dict"]))
def test_a_fragment_that_was_sent_a_step_early_is_taken_back(rank, n, steps, end):
    model = layouts.build("plain")
    optimizer = build_sgd(model)
    handle = pc.attach(pc.chain(pc.streaming_diloco(8, fragments=2, delay=2), pc.ring_reduce()), model, optimizer)
    train_until(model, optimizer, steps, rank, {1: [1]})
    getattr(handle, end)()
    handle.state_dict()
    assert handle.state["step"] == steps + (steps == 13)  # step 13 applies a fragment, which cannot be undone
    train(model, optimizer, range(handle.state["step"], 24))
    assert handle.state["step"] == 24
    handle.finish()
    assert_equal_on_ranks(model)


@on_ranks(2, how=("dcp", "parts"))
def test_parts_that_were_saved_a_repeated_step_apart_resume_in_step(rank, n, how, tmp_path):
    model, optimizer, handle = start_run()
    train_until(model, optimizer, 6, rank, {1: [1]})
    weights = [param.detach().clone() for param in model.parameters()]
    if how == "dcp":
        dcp.save({"sync": handle.state_dict(gather=False)}, checkpoint_id=tmp_path)
    else:
        save_part(handle, tmp_path)
    dist.barrier()
    model, optimizer, resumed = start_run()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        dcp.load({"sync": resumed}, checkpoint_id=tmp_path) if how == "dcp" else load_parts(resumed, tmp_path)
    said = torch.tensor([sum("local steps [6, 7]" in str(each.message) for each in caught)])
    dist.all_reduce(said)
    assert said >= 1
    assert all(map(torch.equal, model.parameters(), weights))
    train(model, optimizer, range(resumed.state["step"], 12))
    assert_equal_on_ranks(model)


@on_ranks(4, layout=("hsdp", "nodes"))
def test_a_replica_is_not_put_together_from_two_saves(rank, n, layout, tmp_path):
    model, optimizer, handle = start_run(layout, every=8)
    train(model, optimizer, range(2))
    save_part(handle, tmp_path)
    train(model, optimizer, range(2, 5))
    if rank != 1:
        save_part(handle, tmp_path)
    dist.barrier()
    with pytest.raises(pc.PipelineError, match="is of step"):
        load_parts(handle, tmp_path)
    handle.finish()
