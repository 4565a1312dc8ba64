"""Tests that backward passes whose gradients are cleared without an optimizer step have no effect on training.

The run must be bitwise identical to a loop without those passes.
"""

import copy
import warnings
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.adapters import rollback as step_state
from tests.adapters import layouts
from tests.adapters.replicas import (
    LR,
    assert_close,
    build_gan,
    build_gan_optimizers,
    build_model,
    build_sgd,
    compute_loss,
    make_batch,
    take_gan_step,
    take_step,
    train,
)
from tests.support import oracle
from tests.support.ranks import in_turn, on_ranks

INT2 = pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress("int2"), pc.average())
PIPELINES = {
    "int2": INT2,
    "low rank": pc.chain(pc.error_feedback(), pc.low_rank(1), pc.ring_reduce()),
    "momentum": pc.chain(pc.momentum(0.9), pc.error_feedback(), pc.compress(pc.codecs.randk(0.3)), pc.all_gather_avg()),
    "warm-up": pc.piecewise({0: pc.ring_reduce(), 2: INT2}),
}


def set_to_none(model):
    for param in model.parameters():
        param.grad = None


def zero_data(model):
    for param in model.parameters():
        param.grad.data.zero_()


CLEAR = {
    "zero_grad": nn.Module.zero_grad,
    "in place": partial(nn.Module.zero_grad, set_to_none=False),
    "assignment": set_to_none,
    "data": zero_data,
}
pretend_large = partial(mock.patch.object, step_state, "SMALL_MODEL", 0)


def discard_passes(model, step, rank, count=2, clear="zero_grad"):
    for index in range(count):
        (100 * compute_loss(model, 50 + step + index, rank)).backward()
    CLEAR[clear](model)


def compare_with_clean_loop(rank, start, discard, steps=range(4), skipped=0):
    """Assert that calling `discard` before each step changes neither the final weights nor the pipeline state."""
    runs = []
    for has_discards in (False, True):
        model, optimizer, handle = start()
        for step in steps:
            model.zero_grad()
            if has_discards:
                discard(model, step, rank)
            compute_loss(model, step, rank).backward()
            optimizer.step()
        runs.append((model, handle))
    assert_close(runs[1][0], runs[0][0], atol=0)
    oracle.same_state(runs[1][1].state, runs[0][1].state, "state")
    assert runs[0][1].state["step"] == len(steps) + skipped


def start_run(layout, pipeline=INT2, gives_optimizer=True):
    model = layouts.build(layout)
    optimizer = build_sgd(model)
    return model, optimizer, layouts.attach(layout, pipeline, model, optimizer if gives_optimizer else None)


@on_ranks(2, layout=layouts.TWO_RANKS, clear=in_turn(CLEAR), gives_optimizer=(True, False))
def test_discarded_gradients_have_no_effect_in_any_adapter(rank, n, layout, clear, gives_optimizer):
    start = partial(start_run, layout, gives_optimizer=gives_optimizer)

    def discard(model, step, rank):
        if gives_optimizer or step:  # otherwise the optimizer is detected at its first step
            discard_passes(model, step, rank, clear=clear)

    compare_with_clean_loop(rank, start, discard)


@on_ranks(4, layout=layouts.FOUR_RANKS, clear=in_turn(["zero_grad", "in place"]))
def test_discarded_gradients_have_no_effect_on_two_nodes(rank, n, layout, clear):
    compare_with_clean_loop(rank, partial(start_run, layout), partial(discard_passes, clear=clear))


@on_ranks(2, 3, name=PIPELINES, layout=("plain", "ddp"))
def test_discarded_gradients_leave_every_kind_of_pipeline_state_unchanged(rank, n, name, layout):
    compare_with_clean_loop(rank, partial(start_run, layout, PIPELINES[name]), discard_passes)


@on_ranks(2)
def test_gradients_discarded_late_in_a_run_have_no_effect_under_as_ddp_hook(rank, n):
    def start():
        model = layouts.build("ddp")
        model.register_comm_hook(None, hook := pc.as_ddp_hook(INT2, model))
        return model, build_sgd(model), hook

    compare_with_clean_loop(
        rank, start, lambda model, step, rank: step == 5 and discard_passes(model, 0, rank), range(7)
    )


@on_ranks(2, layout=("plain", "ddp", "fsdp"))
def test_error_feedback_accounts_for_every_accumulated_backward_pass(rank, n, layout):
    """The applied gradients plus the mean residual equal the exact mean of all gradients."""
    model, optimizer, handle = start_run(layout)
    reference, applied = build_model().double(), 0
    optimizer.param_groups[0]["lr"] = 0
    for step in range(3):
        model.zero_grad()
        for index in range(3):
            compute_loss(model, 3 * step + index, rank).backward()
            for other in range(n):
                (compute_loss(reference, 3 * step + index, other) / n).backward()
        grad = next(model.parameters()).grad
        applied += (grad.full_tensor() if layout == "fsdp" else grad).double()
        optimizer.step()
    residual = pc.ring_reduce()(handle.state["error_feedback"]["residual"]["0.weight"])
    torch.testing.assert_close(applied + residual, reference[0].weight.grad, rtol=0, atol=1e-5)


@on_ranks(2, layout=("plain", "ddp"), discards=(False, True))
def test_zeros_from_a_sparse_codec_are_not_mistaken_for_cleared_gradients(rank, n, layout, discards):
    """Gradients that top-k compression sets to zero must not be treated as cleared by ``zero_grad()``.

    With the parameters split between two optimizers, one optimizer often gets only zero gradients. The final weights
    must still match those of a run with a single optimizer.
    """
    sparse = pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress(pc.codecs.topk(0.02)), pc.all_gather_avg())
    runs = []
    for count in (1, 2):
        model = layouts.build(layout)
        parts = [[param for param in model.parameters() if param.dim() % count == index] for index in range(count)]
        pc.attach(sparse, model, optimizers := [torch.optim.SGD(part, LR) for part in parts])
        for step in range(6):
            if discards:
                discard_passes(model, step, rank, count=1)
            for index in range(2):
                compute_loss(model, 2 * step + index, rank).backward()
            for optimizer in optimizers:
                optimizer.step()
            model.zero_grad()
        runs.append(model)
    assert_close(*runs, atol=0)


@on_ranks(2, kind=("plain", "ddp", "one handle"), is_large=(False, True))
def test_gan_without_no_sync_matches_a_run_that_freezes_the_critic(rank, n, kind, is_large):
    def freeze_critic(model, optimizers, step, rank):
        """Take a GAN step whose generator pass uses a frozen copy of the critic, so no gradient is discarded."""
        generator, critic = model
        x = make_batch(model, step, rank)
        model.zero_grad()
        (critic(generator(x).detach()).mean() - critic(x + rank + 1).mean()).backward()
        optimizers[0].step()
        model.zero_grad()
        frozen = copy.deepcopy(getattr(critic, "module", critic)).requires_grad_(False)
        (-frozen(generator(x)).mean()).backward()
        optimizers[1].step()

    leafwise, runs = pc.chain(pc.error_feedback(), pc.compress("int2"), pc.ring_reduce()), []
    for function in (freeze_critic, take_gan_step):
        model = nn.ModuleList(map(DistributedDataParallel, build_gan())) if kind == "ddp" else build_gan()
        optimizers = build_gan_optimizers(model)
        with mock.patch.object(step_state, "SMALL_MODEL", 0 if is_large else 1000), layouts.record_warnings() as texts:
            for part in [model] if kind == "one handle" else model:
                pc.attach(leafwise, part)
            train(model, optimizers, range(4), function)
        takes_memory = is_large and kind == "ddp" and function is take_gan_step
        assert [("a second copy" in text) for text in texts] == [True] * takes_memory
        runs.append(model)
    assert_close(*runs, atol=0)


@on_ranks(2, case=("topk", "weight", "decay"))
def test_large_model_rolls_back_exactly_if_residuals_are_not_updated_in_place(rank, n, case):
    decaying = pc.chain(pc.error_feedback(0.9), pc.compress("int2"), pc.ring_reduce())
    pipeline = {"topk": "topk(0.25)", "weight": INT2, "decay": decaying}[case]

    def start():
        optimizer = build_sgd(model := layouts.build("ddp"))
        weight = (lambda: 1 + rank) if case == "weight" else None
        return model, optimizer, pc.attach(pipeline, model, optimizer, weight=weight)

    with pretend_large():
        compare_with_clean_loop(
            rank, start, lambda model, step, rank: step > 1 and discard_passes(model, step, rank, 1)
        )


@on_ranks(2, layout=("plain", "ddp", "fsdp"))
def test_checkpoint_excludes_a_backward_pass_that_has_no_optimizer_step_yet(rank, n, layout):
    model, optimizer, handle = start_run(layout)
    train(model, optimizer, range(2))
    expected = copy.deepcopy(handle.state_dict(gather=False))
    compute_loss(model, 9, rank).backward()
    assert handle.state["step"] == 3
    assert repr(handle.state_dict(gather=False)) == repr(expected)
    model.zero_grad()
    assert handle.state["step"] == 2


def update_by_hand(model, optimizer, step, rank):
    optimizer.zero_grad() if optimizer else model.zero_grad()
    compute_loss(model, step, rank).backward()
    for param in model.parameters():
        param.data.add_(param.grad, alpha=-LR)


def update_in_closure(model, optimizer, step, rank):
    optimizer.step(lambda: (optimizer.zero_grad(), compute_loss(model, step, rank).backward()))


@on_ranks(
    2,
    kind=("by hand", "beside an optimizer", "closure", "compiled", "one of two compiled", "compiled later"),
    layout=in_turn(["plain", "ddp"]),
)
def test_error_feedback_works_with_manual_updates_closures_and_compiled_optimizers(rank, n, kind, layout):
    expected, optimizer, _ = start_run(layout)
    train(expected, optimizer, range(5))
    model = layouts.build(layout)
    optimizer = None if kind == "by hand" else build_sgd(model)
    handle, first = pc.attach(INT2, model), 0
    function = {"by hand": update_by_hand, "beside an optimizer": update_by_hand, "closure": update_in_closure}
    if "compiled" in kind:
        warnings.filterwarnings("ignore", ".*torch.jit.script_method", DeprecationWarning)  # from the compiler
        params = list(model.parameters())
        parts = [torch.optim.SGD(each, lr=LR) for each in ([params] if "two" not in kind else [params[:2], params[2:]])]
        steps = [torch.compile(parts[0].step, backend="eager"), *(each.step for each in parts[1:])]
        train(model, parts[0], range(first := 2 * (kind == "compiled later")))
        optimizer = SimpleNamespace(step=lambda: [step() for step in steps])
    train(model, optimizer, range(first, 5), function.get(kind, take_step))
    assert_close(model, expected, atol=1e-6)
    assert handle.state["step"] == 5


@on_ranks(2, first=(0, 2), layout=in_turn(["plain", "ddp"]))
def test_discarded_gradients_have_no_effect_with_a_compiled_optimizer_step(rank, n, first, layout):
    warnings.filterwarnings("ignore", ".*torch.jit.script_method", DeprecationWarning)  # from the compiler
    torch.compiler.reset()  # ranks are reused, and the steps of earlier tests count toward the limit on recompilations

    def start():
        model, optimizer, handle = start_run(layout)
        return model, SimpleNamespace(step=torch.compile(optimizer.step, backend="eager")), handle

    compare_with_clean_loop(rank, start, lambda model, step, rank: step < first or discard_passes(model, step, rank))


@on_ranks(2)
def test_attaching_another_model_does_not_recompile_the_optimizer_step(rank, n):
    warnings.filterwarnings("ignore", ".*torch.jit.script_method", DeprecationWarning)  # from the compiler
    torch.compiler.reset()
    model, optimizer, _ = start_run("plain")
    compiled = SimpleNamespace(step=torch.compile(optimizer.step, backend="eager"))
    train(model, compiled, range(3))
    other = pc.attach(INT2, layouts.build("plain"))
    with torch.compiler.set_stance("fail_on_recompile"):
        train(model, compiled, [3])
    assert other.state["step"] == 0


@on_ranks(2, layout=("plain", "ddp"))
def test_step_skipped_by_grad_scaler_also_rolls_back_residuals_of_finite_micro_batches(rank, n, layout):
    model, scaler = layouts.build(layout), torch.amp.GradScaler("cpu", init_scale=1.0)
    optimizer = build_sgd(model)
    handle = pc.attach(pc.chain(pc.skip_nonfinite(), INT2), model, optimizer, loss_scale=scaler.get_scale)
    for step, factors in enumerate([(1, 1), (1, torch.inf if rank else 1)]):
        before = copy.deepcopy(handle.state)
        for factor in factors:
            scaler.scale(factor * compute_loss(model, step, rank)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert repr(handle.state["error_feedback"]) == repr(before["error_feedback"])
    assert (handle.state["step"], handle.state["skip_nonfinite"]["in_a_row"]) == (4, 1)


@on_ranks(2)
def test_step_counts_stay_equal_under_join_with_discarded_gradients(rank, n):
    model, optimizer, handle = start_run("plain", PIPELINES["low rank"])
    with Join([handle]):
        for step in range(2 + 2 * rank):
            discard_passes(model, step, rank, count=1)
            take_step(model, optimizer, step, rank)
    assert handle.state["step"] == 8


def get_residual(handle):
    return handle._handle.step_state.current["error_feedback"]["residual"]["0.weight"]


@on_ranks(2)
def test_a_large_model_under_ddp_still_updates_its_residuals_in_place(rank, n):
    with pretend_large():
        model, optimizer, handle = start_run("ddp")
        train(model, optimizer, range(1))
        residual = get_residual(handle)
        train(model, optimizer, range(1, 4))
    assert get_residual(handle) is residual


@on_ranks(2, layout=("plain", "ddp", "fsdp"))
def test_discarding_a_large_models_gradients_keeps_results_exact_but_warns_about_memory(rank, n, layout):
    with pretend_large(), layouts.record_warnings() as texts:
        compare_with_clean_loop(rank, partial(start_run, layout), discard_passes)
    assert [("a second copy of the state" in text) for text in texts] == [True]


@on_ranks(2)
def test_discarding_gradients_does_not_warn_if_rollback_needs_no_extra_memory(rank, n):
    with pretend_large(), layouts.record_warnings() as texts:
        compare_with_clean_loop(rank, partial(start_run, "plain"), partial(discard_passes, count=1))
    assert not texts


@on_ranks(2)
def test_large_model_resets_residuals_at_its_first_gradient_discard_and_rolls_back_later_ones(rank, n):
    with pretend_large(), layouts.record_warnings() as texts:
        model, optimizer, handle = start_run("ddp")
        train(model, optimizer, range(3))
        discard_passes(model, 0, rank, count=1)
        assert (handle.state["step"], handle.metrics()["residual_norm"]) == (3, 0)
        train(model, optimizer, range(3, 5))
        before = copy.deepcopy(get_residual(handle))
        discard_passes(model, 0, rank)
        assert torch.equal(handle.state["error_feedback"]["residual"]["0.weight"], before)
        train(model, optimizer, range(5, 7))
    assert [("residuals restart from zero" in text) for text in texts] == [True]


@on_ranks(2, layout=("plain", "ddp"), clears_last=(False, True))
def test_a_loop_that_combines_copies_of_cleared_gradients_keeps_its_error_feedback(rank, n, layout, clears_last):
    """Error feedback works in a PCGrad-style loop, which copies, clears and then combines per-task gradients.

    From the second step on, the residuals must equal those from calling `sync_grads` once per task.
    """
    model, optimizer, handle = start_run(layout)
    twin = build_model()

    def take_combined_step(step, state):
        copies = []
        for task in range(2):
            twin.load_state_dict(getattr(model, "module", model).state_dict())
            for each in (model, twin):
                each.zero_grad()
                compute_loss(each, 2 * step + task, rank).backward()
            copies.append([param.grad.clone() for param in model.parameters()])
            state = pc.sync_grads(INT2, twin, state)
        if clears_last:
            model.zero_grad()
        for param, first, second in zip(model.parameters(), *copies, strict=True):
            param.grad = first + second
        optimizer.step()
        return state

    with pytest.warns(RuntimeWarning, match="clears gradients and then writes others"):
        take_combined_step(0, None)
    state = copy.deepcopy(handle.state)
    for step in range(1, 4):
        state = take_combined_step(step, state)
    oracle.same_state(handle.state, state, "state")


def write_data(param, copy):
    param.grad.data = param.grad + copy


WRITES = {"data": write_data, "copy_": lambda p, copy: p.grad.copy_(copy), "add_": lambda p, copy: p.grad.add_(copy)}


STEPS = {
    "no closure": lambda optimizer, closure: (closure(), optimizer.step()),
    "closure": lambda optimizer, closure: optimizer.step(closure),
    "closure by keyword": lambda optimizer, closure: optimizer.step(closure=closure),
}


@on_ranks(2, how=WRITES, call=STEPS, layout=in_turn(["plain", "ddp"]))
def test_writing_cleared_gradients_back_warns_for_every_write_method(rank, n, how, call, layout):
    model, optimizer, handle = start_run(layout)

    def mix_gradients(step):
        model.zero_grad()
        compute_loss(model, step, rank).backward()
        copies = [(param, param.grad.clone()) for param in model.parameters()]
        model.zero_grad()
        compute_loss(model, 30 + step, rank).neg().backward()
        for param, saved in copies:
            WRITES[how](param, saved)

    with pytest.warns(RuntimeWarning, match="clears gradients and then writes others"):
        STEPS[call](optimizer, partial(mix_gradients, 0))
    STEPS[call](optimizer, partial(mix_gradients, 1))
    assert handle.state["step"] == 3  # the first pass was rolled back before the reuse was detected


@on_ranks(2, layout=("plain", "ddp"))
def test_out_of_place_clipping_is_not_mistaken_for_reuse_of_discarded_gradients(rank, n, layout):
    def start():
        model, optimizer, handle = start_run(layout)

        def clip(*_):
            for param in model.parameters():
                param.grad = param.grad.clamp(-0.01, 0.01)

        step = optimizer.step
        optimizer.step = lambda: (clip(), step())
        return model, optimizer, handle

    compare_with_clean_loop(rank, start, discard_passes)


@on_ranks(2, layout=("plain", "ddp"))
def test_optimizer_mutating_gradients_after_a_closure_keeps_state_rollback_enabled(rank, n, layout):
    models = []
    for has_discards in (False, True):
        model = layouts.build(layout)
        optimizer = torch.optim.SGD(model.parameters(), LR, momentum=0.9, nesterov=True, foreach=True)
        layouts.attach(layout, INT2, model, optimizer)

        def evaluate(step, model=model, has_discards=has_discards):
            model.zero_grad()
            if has_discards:
                discard_passes(model, step, rank)
            compute_loss(model, step, rank).backward()

        for step in range(5):
            optimizer.step(partial(evaluate, step))
        models.append(model)
    assert_close(*models, atol=0)


@on_ranks(2, kind=("plain", "ddp", "one handle"), by_keyword=(False, True))
def test_gan_that_clears_gradients_in_closures_matches_the_plain_loop(rank, n, kind, by_keyword):
    def step_with_closures(model, optimizers, step, rank):
        generator, critic = model
        x = make_batch(model, step, rank)

        def evaluate_critic():
            critic.zero_grad()
            (critic(generator(x).detach()).mean() - critic(x + rank + 1).mean()).backward()

        def evaluate_generator():
            generator.zero_grad()
            (-critic(generator(x)).mean()).backward()

        for optimizer, closure in zip(optimizers, (evaluate_critic, evaluate_generator), strict=True):
            optimizer.step(closure=closure) if by_keyword else optimizer.step(closure)

    leafwise, runs, counts = pc.chain(pc.error_feedback(), pc.compress("int2"), pc.ring_reduce()), [], []
    for function in (take_gan_step, step_with_closures):
        model = nn.ModuleList(map(DistributedDataParallel, build_gan())) if kind == "ddp" else build_gan()
        handles = [pc.attach(leafwise, part) for part in ([model] if kind == "one handle" else model)]
        train(model, build_gan_optimizers(model), range(5), function)
        runs.append(model)
        counts.append([handle.state["step"] for handle in handles])
    assert_close(*runs, atol=0)
    assert counts[0] == counts[1]


class ClearingSGD(torch.optim.Optimizer):
    """SGD whose `step` also clears the gradients.

    It updates the weights through ``.data``, so the parameters' version counters do not change.
    """

    def step(self, closure):
        closure()
        for param in self.param_groups[0]["params"]:
            param.data.add_(param.grad, alpha=-LR)
        self.zero_grad()


@on_ranks(2, layout=("plain", "ddp"))
def test_step_with_a_no_op_closure_keeps_error_feedback(rank, n, layout):
    expected, optimizer, _ = start_run(layout)
    train(expected, optimizer, range(5))
    model = layouts.build(layout)
    optimizer = ClearingSGD(model.parameters(), {})
    pc.attach(INT2, model, optimizer)
    for step in range(5):
        compute_loss(model, step, rank).backward()
        optimizer.step(lambda: None)
    assert_close(model, expected, atol=1e-6)
