"""Under a parameter pipeline, a step that a rank skips for a non-finite gradient counts, and other discards do not."""

import copy
import warnings
from functools import partial

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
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
from tests.adapters.skips import log, start_run, take_guarded_step
from tests.support.ranks import GROUP_TIMEOUT, in_turn, on_ranks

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


@on_ranks(2, backend=("cpu:gloo", "fake"))
def test_a_skip_counts_beside_another_group(rank, n, backend):
    dist.new_group(backend=backend)
    function = partial(take_guarded_step, bad=SKIPS["round"])
    model, optimizer, _ = start_run()
    train(model, optimizer, range(8), function)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(8), function).models[rank])


def build_group_without_default(kind):
    """torch counts a group's collectives on its default backend, which a string of devices can leave unset."""
    if kind == "python":
        dist.Backend.register_backend("forwarding", lambda store, rank, size, _: Forwarding(rank, size), devices="cpu")
    return dist.new_group(timeout=GROUP_TIMEOUT, backend="forwarding" if kind == "python" else kind)


class Forwarding(dist.ProcessGroup):
    """A backend that does not count its collectives."""

    def allreduce(self, tensors, options):
        return self.inner.allreduce(tensors, options)


@on_ranks(2, kind=("cpu:gloo", "cpu:gloo,cuda:gloo", "python"))
def test_ranks_that_agree_on_any_backend_stay_in_step(rank, n, kind):
    group = build_group_without_default(kind)
    if kind == "python":
        group.inner = dist.ProcessGroupGloo(dist.PrefixStore("inner", dist.group.WORLD.get_group_store()), rank, n)
    model, optimizer, handle = start_run()
    for step in range(9):
        optimizer.zero_grad()
        loss = compute_loss(model, step, rank) * (torch.nan if (step, rank) == (2, 1) else 1)
        loss.backward()
        dist.all_reduce(total := loss.detach().clone(), group=group)
        if total.isfinite():
            optimizer.step()
    assert handle.state["step"] == 8

    def take_other_steps(model, optimizer, step, rank):
        take_step(model, optimizer, step + (step >= 2), rank)

    assert_close(model, Reference(n, 4, OUTER_LR).train(range(8), take_other_steps).models[rank])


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


@on_ranks(2, bad=((3,), (2, 3), (3, 7)), every=(2, 4), order=(1, -1))
def test_a_round_waits_for_both_optimizers_after_a_step_without_gradients(rank, n, bad, every, order):
    def take_step_of_all(model, optimizers, step, rank):
        is_bad = rank == 1 and step in bad
        model.zero_grad()
        (compute_loss(model, step, rank) * (torch.nan if is_bad else 1)).backward()
        if is_bad:
            model.zero_grad()
        for optimizer in optimizers[::order] if isinstance(optimizers, list) else [optimizers]:
            optimizer.step()

    model = layouts.build("plain")
    optimizers = [build_sgd(model[:2]), build_sgd(model[2:])]
    handle = pc.attach(build_diloco(every), model, optimizers)
    train(model, optimizers, range(12), take_step_of_all)
    assert handle.state["step"] == 12
    assert_close(model, Reference(n, every, OUTER_LR).train(range(12), take_step_of_all).models[rank])


@on_ranks(2, first=("diloco", "delayed"), is_resumed=(False, True), bad=(1, 2))
def test_a_checkpoint_of_one_rank_after_a_skip_moves_no_round(rank, n, first, is_resumed, bad):
    def run(is_saved):
        model = layouts.build("plain")
        optimizers = [build_sgd(model[:2]), build_sgd(model[2:])]
        delayed = pc.chain(pc.streaming_diloco(4, fragments=2, delay=1), pc.ring_reduce())
        handle = pc.attach(build_diloco(4) if first == "diloco" else delayed, model, optimizers)
        for step in range(8):
            is_bad = (rank, step) == (1, bad)
            (compute_loss(model, step, rank) * (torch.nan if is_bad else 1)).backward()
            for optimizer in [] if is_bad else optimizers[::-1]:
                optimizer.step()
            model.zero_grad()
            if is_saved and step == bad:
                saved = copy.deepcopy(handle.state_dict(gather=False))
                if is_resumed:
                    handle.load_state_dict(saved)
        handle.finish()
        return model

    assert_close(run(is_saved=True), run(is_saved=False), atol=0)


@on_ranks(2, call=("state_dict", "finish", "averaged"), layout=("plain", "ddp"))
def test_a_skip_counts_in_a_loop_that_calls_the_handle_in_every_step(rank, n, call, layout):
    def run(steps_anyway):
        model, optimizer, handle = start_run(layout)
        for step in range(12):
            is_bad = (rank, step) == (1, 8)
            optimizer.zero_grad()
            (compute_loss(model, step, rank) * (torch.nan if is_bad else 1)).backward()
            if is_bad:
                optimizer.zero_grad()
            if steps_anyway or not is_bad:
                optimizer.step()
            if call == "averaged":
                with handle.averaged():
                    model.eval()
            else:
                getattr(handle, call)()
        assert handle.state["step"] == 12
        return model

    assert_close(run(steps_anyway=False), run(steps_anyway=True), atol=0)


@on_ranks(2, gather=(False, True))
def test_a_checkpoint_before_backward_does_not_hide_that_the_ranks_agree(rank, n, gather):
    model, optimizer, handle = start_run()
    for step in range(9):
        optimizer.zero_grad()
        loss = compute_loss(model, step, rank) * (torch.nan if (step, rank) == (3, 1) else 1)
        dist.all_reduce(total := loss.detach().clone())
        if step == 2:
            handle.state_dict(gather=gather)
        loss.backward()
        if total.isfinite():
            optimizer.step()
    assert handle.state["step"] == 8
    assert_equal_on_ranks(model)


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


def take_assigning_step(model, optimizer, step, rank, *, steps_anyway):
    is_bad = (rank, step) == (1, 3)
    loss = compute_loss(model, step, rank) * (torch.nan if is_bad else 1)
    for param, grad in zip(model.parameters(), torch.autograd.grad(loss, list(model.parameters())), strict=True):
        param.grad = grad
    if is_bad:
        optimizer.zero_grad()
    if steps_anyway or not is_bad:
        optimizer.step()


@on_ranks(2)
def test_a_loop_that_assigns_gradients_skips_by_stepping_without_them(rank, n):
    take_step = partial(take_assigning_step, steps_anyway=True)
    model, optimizer, _ = start_run()
    train(model, optimizer, range(9), take_step)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(9), take_step).models[rank])


@on_ranks(2)
def test_a_loop_that_assigns_gradients_is_told_of_its_unequal_steps(rank, n):
    def run():
        model, optimizer, handle = start_run()
        train(model, optimizer, range(8), partial(take_assigning_step, steps_anyway=False))
        handle.finish()

    with pytest.raises(pc.TreeMismatchError, match="same number of optimizer steps"):
        run()


@on_ranks(2)
def test_a_skip_that_looks_like_a_dropped_micro_batch_is_told_of_its_unequal_steps(rank, n):
    """To rank 1, steps 2 and 3 are one step with two passes, like steps 0 and 4."""

    def function(model, optimizer, step, rank):
        take_guarded_step(model, optimizer, step, rank, {1: [2]}, passes=2 if step in (0, 4) else 1)

    def run():
        model, optimizer, handle = start_run(every=8)
        train(model, optimizer, range(8), function)
        handle.finish()

    with pytest.raises(pc.TreeMismatchError, match="same number of optimizer steps"):
        run()


def take_clipped_step(model, optimizer, step, rank, *, steps_anyway):
    is_bad = (rank, step) == (1, 0)
    for param in model.parameters() if step else ():
        param.detach().clamp_(-0.2, 0.2)
    (compute_loss(model, step, rank) * (torch.nan if is_bad else 1)).backward()
    if is_bad:
        optimizer.zero_grad()
    if steps_anyway or not is_bad:
        optimizer.step()
    optimizer.zero_grad()


@on_ranks(2)
def test_a_loop_that_edits_its_weights_skips_the_first_step_by_stepping_without_gradients(rank, n):
    take_step = partial(take_clipped_step, steps_anyway=True)
    model, optimizer, _ = start_run()
    train(model, optimizer, range(9), take_step)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(9), take_step).models[rank])


@on_ranks(2)
def test_an_edit_after_an_unannounced_skip_of_the_first_step_is_reported(rank, n):
    """Rank 1 cannot tell the skip from a trial pass before the initial weights are set."""
    model, optimizer, _ = start_run()
    with pytest.raises(pc.TreeMismatchError, match="the replicas differ"):
        train(model, optimizer, range(4), partial(take_clipped_step, steps_anyway=False))
