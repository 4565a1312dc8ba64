"""No optimizer step runs on gradients that were not averaged, and the right programs closest to that still run."""

import copy
import gc
import warnings
from contextlib import nullcontext
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.adapters.checks import comparison
from tests.adapters import layouts
from tests.adapters.replicas import (
    LR,
    MEAN,
    Reference,
    assert_close,
    assert_equal_on_ranks,
    build_diloco,
    build_model,
    build_sgd,
    compute_loss,
    flatten,
    take_step,
    train,
)
from tests.support import ranks
from tests.support.ranks import in_turn, on_ranks
from tests.support.right_programs.loop import average_by_hand, build_momentum, list_gradients

ENTRIES = ("attach", "hook", "hook_without_module")


def connect(entry, ddp, optimizer=None):
    if entry == "attach":
        return pc.attach(MEAN, ddp, optimizer)
    hook = pc.as_ddp_hook(MEAN, ddp if entry == "hook" else None)
    ddp.register_comm_hook(None, hook)
    return hook


def assert_step_is_refused(model, take_step, pattern):
    """The step raises on every rank, also when it is tried again, and changes no weight."""
    before = flatten(model)
    for _ in range(2):
        with pytest.raises(pc.TreeMismatchError, match=pattern):
            take_step()
    assert flatten(model).equal(before)


def forbid_comparisons():
    return mock.patch.object(comparison.Comparison, "find_difference", side_effect=AssertionError("it has compared"))


@on_ranks(2, 3, entry=ENTRIES, how=in_turn(["eager", "closure"]))
def test_a_layer_that_is_unfrozen_late_raises_before_its_first_step(rank, n, entry, how):
    model = build_model()
    model[2].requires_grad_(False)
    ddp, optimizer = DistributedDataParallel(model), build_sgd(model)
    connect(entry, ddp)
    with forbid_comparisons():
        train(ddp, optimizer, range(5))
    model[2].bias.requires_grad_(True)

    def step():
        if how == "eager":
            take_step(ddp, optimizer, 5, rank)
        else:
            optimizer.zero_grad()
            optimizer.step(lambda: compute_loss(ddp, 5, rank).backward())

    assert_step_is_refused(model, step, r"gradient of '2\.bias' \(5,\) differs.*unfrozen.*attach again")


@on_ranks(2)
def test_a_compiled_step_is_checked(rank, n):
    ddp = DistributedDataParallel(model := build_model())
    pc.attach(MEAN, ddp, optimizer := build_sgd(model))
    warnings.filterwarnings("ignore", ".*torch.jit.script_method", DeprecationWarning)  # from the compiler's imports
    step = torch.compile(lambda: optimizer.step(), backend="eager")  # noqa: PLW0108  (so that it traces the hooks)
    compute_loss(ddp, 0, rank).backward()
    step()
    compute_loss(model, 1, rank).backward()
    assert_step_is_refused(model, step, "module inside DDP")


@on_ranks(4, on_weights=(False, True))
def test_a_layer_that_only_the_nodes_would_average_raises(rank, n, on_weights):
    model = build_model()
    model[2].requires_grad_(False)
    ddp, optimizer = DistributedDataParallel(model), build_sgd(model)
    layouts.attach("nodes", build_diloco(2) if on_weights else MEAN, ddp, optimizer)
    with forbid_comparisons():
        train(ddp, optimizer, range(3))
    model[2].requires_grad_(True)
    ddp.zero_grad()
    compute_loss(ddp, 3, rank).backward()
    assert_step_is_refused(model, optimizer.step, r"'2\.weight'.*unfrozen")


@on_ranks(2, entry=ENTRIES[:2], cause=("inner_module", "last_pass_under_no_sync", "assigned"))
def test_gradients_that_bypass_the_pipeline_raise(rank, n, entry, cause):
    ddp = DistributedDataParallel(model := build_model())
    optimizer, params = build_sgd(model), list(model.parameters())
    connect(entry, ddp)
    if cause == "last_pass_under_no_sync":
        compute_loss(ddp, 0, rank).backward()
        with ddp.no_sync():
            compute_loss(ddp, 1, rank).backward()
    elif cause == "inner_module":
        compute_loss(model, 0, rank).backward()
    else:
        train(ddp, optimizer, range(3))
        for param, grad in zip(params, torch.autograd.grad(compute_loss(model, 3, rank), params), strict=True):
            param.grad = grad
    assert_step_is_refused(model, optimizer.step, r"'0\.weight'.*inside DDP.*no_sync\(\).*assigned")


@on_ranks(2, how=("assign", "swap"))
def test_parameters_that_a_load_has_replaced_raise(rank, n, how):
    handle = pc.attach(MEAN, model := build_model())
    with mock.patch("torch.__future__._swap_module_params_on_conversion", how == "swap"):
        model.load_state_dict(build_model(1).state_dict(), assign=how == "assign")
    compute_loss(model, 0, rank).backward()
    assert_step_is_refused(model, build_sgd(model).step, "replaced" if how == "assign" else "swapped")
    handle.remove()
    pc.attach(MEAN, model)
    train(model, build_sgd(model), range(3))
    assert_close(model, Reference(n, model=build_model(1)).train(range(3)).models[rank])


@on_ranks(4)
def test_assigned_gradients_that_differ_between_sharded_replicas_raise(rank, n):
    pc.attach("sqrt8", model := layouts.build("hsdp"))
    for param in model.parameters():
        param.grad = torch.full_like(param, rank + 1.0)
    assert_step_is_refused(model, build_sgd(model).step, "assigned")


@on_ranks(2)
def test_overlap_without_wait_raises(rank, n):
    handle = pc.overlap(MEAN, model := build_model())
    compute_loss(model, 0, rank).backward()
    assert_step_is_refused(model, build_sgd(model).step, r"lacks its wait\(\)")
    handle.wait()
    build_sgd(model).step()
    assert_close(model, Reference(n).train([0]).models[rank])


@on_ranks(2, layout=("plain", "ddp", "fsdp"), when=("before", "after"), on_weights=in_turn([False, True]))
def test_a_trained_parameter_outside_the_model_raises(rank, n, layout, when, on_weights):
    model, temperature = layouts.build(layout), nn.Linear(1, 1, bias=False)
    optimizer = build_sgd(model)
    if when == "before":
        optimizer.add_param_group({"params": temperature.parameters()})
    has_rounds = on_weights and layout != "fsdp"
    pc.attach(build_diloco(3) if has_rounds else MEAN, model, optimizer)

    def step():
        optimizer.zero_grad()
        (compute_loss(model, 0, rank) * temperature(torch.ones(1))).backward()
        optimizer.step()

    if when == "after":
        optimizer.add_param_group({"params": temperature.parameters()})
    if when == "after" or has_rounds:  # only a hook, which this step adds, shows that backward reaches it
        step()
    assert_step_is_refused(temperature, step, r"param_groups\[1\]\['params'\]\[0\]\" \(1, 1\).*outside the model")


@on_ranks(2, sparse=(False, True))
def test_an_embedding_with_few_used_rows_raises(rank, n, sparse):
    model, table = build_model(), nn.Embedding(5000, 4, sparse=sparse)
    pc.attach(MEAN, model, optimizer := build_sgd(nn.ModuleList([model, table])))
    model(table(torch.tensor([7 + rank]))).square().sum().mul(1 + rank).backward()
    assert_step_is_refused(table, optimizer.step, "outside the model")


@on_ranks(2)
def test_sync_grads_before_backward_raises(rank, n):
    pc.sync_grads(MEAN, model := build_model())
    compute_loss(model, 0, rank).backward()
    assert_step_is_refused(model, build_sgd(model).step, r"had no gradient\. Call sync_grads after backward\(\)")


@on_ranks(2, entry=ENTRIES[:2])
def test_a_loop_without_an_optimizer_is_warned_of_an_unfrozen_layer(rank, n, entry):
    model = build_model()
    model[2].bias.requires_grad_(False)
    connect(entry, ddp := DistributedDataParallel(model))
    model[2].bias.requires_grad_(True)
    with layouts.record_warnings() as texts:
        for step in range(64):
            compute_loss(ddp, step, rank).backward()
    (text,) = texts
    assert "the gradient of '2.bias' is not averaged" in text


# Right programs.


@on_ranks(2, 3, entry=ENTRIES)
def test_gradients_that_the_loop_averages_are_compared_at_doubling_intervals(rank, n, entry):
    model = build_model()
    model[0].requires_grad_(False)
    ddp, optimizer = DistributedDataParallel(model), build_sgd(model)
    connect(entry, ddp)
    model[0].requires_grad_(True)
    with mock.patch.object(comparison, "_are_apart", wraps=comparison._are_apart) as are_apart:
        for step in range(20):
            model.zero_grad()
            compute_loss(ddp, step, rank).backward()
            average_by_hand(list_gradients(model[0]))
            model[0].weight.grad.mul_(1 + 1e-7 * rank)  # as clipping does on another processor
            optimizer.step()
    assert are_apart.call_count == 2 * len([1, 2, 4, 8, 16])
    assert_close(model, Reference(n).train(range(20)).models[rank])


@on_ranks(2, entry=ENTRIES[:2])
def test_the_first_rank_may_train_alone(rank, n, entry):
    ddp = DistributedDataParallel(model := build_model())
    optimizer, alone = build_sgd(model), build_model().double()
    with mock.patch.object(comparison, "_PATIENCE", 0.05), layouts.record_warnings():
        connect(entry, ddp, optimizer)
        train(model, optimizer, range(4 if rank == 0 else 0))
    pc.sync_params(pc.broadcast(), model)
    train(ddp, optimizer, range(4))
    for step in range(4):
        take_step(alone, build_sgd(alone), step, 0)
    assert_close(model, Reference(n, model=alone).train(range(4)).models[rank])


@on_ranks(2, layout=("plain", "ddp", "replicate"))
def test_steps_inside_no_sync_are_local(rank, n, layout):
    model, alone = layouts.build(layout), build_model().double()
    handle = pc.attach(MEAN, model, optimizer := build_sgd(model))
    with forbid_comparisons(), handle.no_sync():
        train(model, optimizer, range(2 + rank))
    train(alone, build_sgd(alone), range(2 + rank))
    assert_close(model, alone)


@on_ranks(2, kind=("zero", "master_shards", "inner_loop", "lbfgs", "marked_head"))
def test_other_optimizers_are_not_compared(rank, n, kind):
    model, head = build_model(), nn.Linear(4, 1)
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(head, ["weight", "bias"])
    ddp, params = DistributedDataParallel(model), list(model.parameters())
    masters = [nn.Parameter(param.detach().clone()) for param in params[rank::n]]
    optimizer = build_sgd(nn.ParameterList(masters) if kind == "master_shards" else model)
    if kind == "zero":
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of torch.jit
            from torch.distributed.optim import ZeroRedundancyOptimizer
        optimizer = ZeroRedundancyOptimizer(params, torch.optim.SGD, lr=LR)
    if kind == "marked_head":
        optimizer.add_param_group({"params": head.parameters(), "lr": 0.01 * (1 + rank)})
    pc.attach(MEAN, ddp, optimizer)
    with forbid_comparisons():
        for step in range(4):
            model.zero_grad()
            compute_loss(ddp, step, rank).backward()
            head(torch.randn(4) + rank).sum().backward()
            for master, param in zip(masters, params[rank::n], strict=True):
                master.grad = param.grad.clone()
            if kind == "inner_loop":
                train(inner := copy.deepcopy(model), build_sgd(inner), range(1 + rank))
            if kind == "lbfgs":
                torch.optim.LBFGS(head.parameters(), max_iter=1 + rank).step(lambda: head(torch.ones(4)).sum())
            optimizer.step()
            for index, param in enumerate(params if kind == "master_shards" else ()):
                param.data.copy_(masters[index // n] if index % n == rank else param)
                dist.broadcast(param.data, index % n)
    assert_close(model, Reference(n).train(range(4)).models[rank])


@on_ranks(2)
def test_sync_grads_leaves_an_unmarked_table_and_later_local_steps_alone(rank, n):
    model, table = build_model(), nn.Embedding(3, 4)
    optimizer = build_sgd(nn.ModuleList([model, table]))
    with forbid_comparisons():
        for step in range(4):
            optimizer.zero_grad()
            (compute_loss(model, step, rank) + table(torch.tensor(rank)).sum()).backward()
            pc.sync_grads(MEAN, model)
            optimizer.step()
        assert_close(model, Reference(n).train(range(4)).models[rank])
        train(model, optimizer, range(1 + rank))


@on_ranks(2)
def test_a_head_that_was_frozen_under_sync_grads_may_then_train_locally(rank, n):
    model = build_model()
    model[4].requires_grad_(False)
    compute_loss(model, 0, rank).backward()
    pc.sync_grads(MEAN, model)
    build_sgd(model[:4]).step()
    model[4].requires_grad_(True)
    alone = copy.deepcopy(model).double()
    for each in (model, alone):
        train(each, build_sgd(each[4]), range(2))
    assert_close(model, alone)


class PreparedSGD(torch.optim.Optimizer):
    """Calls `prepare` and then its closure twice, as the optimizers of Horovod and of SAM do."""

    def __init__(self, params, prepare=None):
        super().__init__(params, {})
        self.prepare = prepare

    @torch.no_grad()
    def step(self, closure=None):
        if self.prepare is not None:
            self.prepare()
        for is_last in (False, True) if closure else ():
            torch.enable_grad()(closure)(is_last)
        for param in self.param_groups[0]["params"]:
            param.sub_(param.grad, alpha=LR)


@on_ranks(2, place=("pre_hook", "subclass", "nowhere"))
def test_wait_may_be_called_within_the_step(rank, n, place):
    handle = pc.overlap(MEAN, model := build_model())
    optimizer = PreparedSGD(model.parameters(), handle.wait if place == "subclass" else None)
    if place == "pre_hook":
        optimizer.register_step_pre_hook(lambda *_: handle.wait())
    if place == "nowhere":
        with pytest.raises(pc.TreeMismatchError, match=r"lacks its wait\(\)"):
            train(model, optimizer, range(1))
        handle.wait()
    else:
        with forbid_comparisons():
            train(model, optimizer, range(3))
        assert_close(model, Reference(n).train(range(3)).models[rank])


@on_ranks(2)
def test_a_custom_optimizer_may_run_a_local_pass_in_its_closure(rank, n):
    pc.attach(MEAN, ddp := DistributedDataParallel(build_model()))

    def run_backward(is_last):
        ddp.zero_grad()
        with nullcontext() if is_last else ddp.no_sync():
            compute_loss(ddp, 0, rank).backward()

    PreparedSGD(ddp.parameters()).step(run_backward)
    assert_close(ddp, Reference(n).train([0]).models[rank])


@on_ranks(2)
def test_the_step_of_a_custom_optimizer_still_compiles_to_one_graph(rank, n):
    warnings.filterwarnings("ignore", ".*torch.jit.script_method", DeprecationWarning)  # from the compiler's imports
    pc.attach(MEAN, model := build_model(), optimizer := PreparedSGD(model.parameters()))
    compute_loss(model, 0, rank).backward()
    torch.compile(lambda: optimizer.step(), backend="eager", fullgraph=True)()  # noqa: PLW0108
    assert_close(model, Reference(n).train([0]).models[rank])


@on_ranks(2, cause=("ddp_is_gone", "wrapper"))
def test_a_hook_that_ddp_need_not_call_allows_local_steps(rank, n, cause):
    def skip_hook(state, bucket):
        future = torch.futures.Future()
        future.set_result(bucket.buffer())
        return future

    called = DistributedDataParallel(model := build_model())
    hook = pc.as_ddp_hook(MEAN, called)
    called.register_comm_hook(None, skip_hook if cause == "wrapper" else hook)
    if cause == "ddp_is_gone":
        called = model
        gc.collect()
    take_step(called, build_sgd(model), 0, rank)
    take_step(alone := build_model().double(), build_sgd(alone), 0, rank)
    assert_close(model, alone)


@on_ranks(2)
def test_sync_params_may_run_the_rounds_of_a_head_outside_the_model(rank, n):
    model, pipeline = build_model(), build_diloco(2, outer_lr=1.0)
    pc.attach(pipeline, model[:-1], optimizer := build_sgd(model))
    state = pipeline.init(model[-1])
    for step in range(4):
        take_step(model, optimizer, step, rank)
        state = pc.sync_params(pipeline, model[-1], state)
    assert_close(model, Reference(n, 2).train(range(4)).models[rank])


@on_ranks(4)
def test_pipeline_stages_of_equal_shapes_are_compared_within_their_own_groups(rank, n):
    group = init_device_mesh("cpu", (2, 2), mesh_dim_names=("pp", "dp"))["dp"]
    model = build_model(seed=rank // 2)
    pc.attach(MEAN, model[:-1], optimizer := build_sgd(model), group=group)
    for step in range(2):
        model.zero_grad()
        compute_loss(model, step, rank).backward()
        for grad in list_gradients(model[-1]):
            dist.all_reduce(grad, group=group.get_group())
        optimizer.step()
    assert_equal_on_ranks(model, group.get_group())


def step_after_the_group_has_ended(rank, n):
    model = build_model()
    handle = pc.attach(build_diloco(2), model[:-1], optimizer := build_momentum(model[:-1]))
    train(model, optimizer, range(2))
    ddp = DistributedDataParallel(hooked := build_model())
    connect("hook", ddp)
    dist.barrier()
    dist.destroy_process_group()
    handle.remove()
    take_step(hooked, build_sgd(hooked), 0, rank)
    take_step(alone := build_model().double(), build_sgd(alone), 0, rank)
    assert_close(hooked, alone)


def test_a_model_trains_alone_after_the_process_group_has_ended():
    ranks.run(2, step_after_the_group_has_ended, new=True)
    ranks.discard(2)


@on_ranks(2)
def test_check_off_checks_no_step(rank, n):
    handle = pc.attach(MEAN, model := build_model(), check="off")
    with handle.no_sync():
        compute_loss(model, 0, rank).backward()
    build_sgd(model).step()
    take_step(alone := build_model().double(), build_sgd(alone), 0, rank)
    assert_close(model, alone)
