"""Loops that end backward with ``finalize_backward()``, under FSDP2 and under DDP."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage, ScheduleInterleavedZeroBubble, ScheduleLoopedBFS
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.adapters import layouts
from tests.adapters.replicas import (
    MEAN,
    OUTER_LR,
    Reference,
    assert_close,
    build_diloco,
    build_model,
    build_sgd,
    compute_loss,
    make_batch,
    train,
)
from tests.adapters.test_fsdp_steps import INT8, RING, build_mesh, compute_gradients, shard
from tests.support.platforms import needs_torch
from tests.support.ranks import on_ranks

pytestmark = needs_torch("2.15", "finalize_backward")

# A second call on the same gradients would triple them again.
TRIPLED = pc.piecewise({0: pc.chain(RING, pc.scale(3.0)), 100: RING})


def list_gradients(model):
    return [param.grad for param in model.parameters()]


def finalize(root, *, is_async=False):
    root.set_requires_gradient_sync(True)
    if is_async:
        root.finalize_backward(async_op=True).wait()
    else:
        root.finalize_backward()


@on_ranks(4, shape=((4,), (2, 2)), syncs=(False, True), is_async=(False, True), has_root=(True, False))
def test_fsdp_step_ends_when_the_last_root_calls_finalize_backward(rank, n, shape, syncs, is_async, has_root):
    """Gradients are synchronized, and one step is counted, once every FSDP root has called ``finalize_backward()``.

    With `syncs`, FSDP already reduces gradients during backward, except in the first layer, whose input needs no
    gradient.
    """
    model = shard(build_mesh(*shape), (0, 2, 4), root=has_root)
    roots = [model] if has_root else list(model[::2])
    handle = pc.attach(TRIPLED, model, weight=lambda: rank + 1)
    weights = torch.arange(1.0, n + 1).double()
    for step in range(2):
        model.zero_grad()
        for root in roots:
            root.set_manual_backward_finalization(True)
            root.set_requires_gradient_sync(syncs)
        for batch in (step, step + 1):
            compute_loss(model, batch, rank).backward()
        for root in roots:
            finalize(root, is_async=is_async)
        assert_close(list_gradients(model), [3 * weights @ compute_gradients(n, [step, step + 1]) / weights.sum()])
        assert handle.state["step"] == step + 1


@on_ranks(4, shape=((4,), (2, 2)))
def test_manual_finalization_matches_automatic_bitwise_after_reset_iter_state(rank, n, shape):
    def take_step(model, optimizer, step, rank):
        compute_loss(model, 9, rank).backward()
        model.reset_iter_state()
        model.zero_grad()
        compute_loss(model, step, rank).backward()
        assert MEAN(torch.tensor(float(rank)), group=mesh.get_group(0)).isfinite()  # a loop may log its loss here
        finalize(model)
        optimizer.step()

    mesh = build_mesh(*shape)
    automatic, manual = shard(mesh), shard(mesh)
    manual.set_manual_backward_finalization(True)
    pc.attach(INT8, automatic)
    pc.attach(INT8, manual)
    train(automatic, build_sgd(automatic), range(3))
    train(manual, build_sgd(manual), range(3), take_step)
    assert_close(manual, automatic, atol=0)


@on_ranks(2)
def test_fsdp_root_that_only_runs_forward_needs_no_finalization(rank, n):
    mesh = build_mesh(n, 1)
    model, target = shard(mesh), shard(mesh)
    pc.attach(TRIPLED, torch.nn.ModuleList([model, target]))
    model.set_manual_backward_finalization(True)
    with torch.no_grad():
        compute_loss(target, 0, rank)
    compute_loss(model, 0, rank).backward()
    finalize(model)
    assert_close(list_gradients(model), [3 * compute_gradients(n).mean(0)])


@on_ranks(2, schedule=(ScheduleLoopedBFS, ScheduleInterleavedZeroBubble))
def test_pipeline_parallel_step_ends_when_all_stages_are_finalized(rank, n, schedule):
    """A pipeline-parallel step with two stages per rank counts as one synchronization step, with correct gradients.

    The tested schedules finalize the second stage's backward while the first stage still has gradients to compute.
    """
    mesh, alone = build_mesh(n, 1), [dist.new_group([each]) for each in range(n)][rank]
    parts = torch.nn.Sequential(shard(mesh, ()), shard(mesh, ()))
    handle = pc.attach(TRIPLED, parts)
    stages = [PipelineStage(part, index, 2, torch.device("cpu"), group=alone) for index, part in enumerate(parts)]
    batch = make_batch(parts, 0, rank)
    schedule(stages, 2, torch.nn.MSELoss()).step(batch, target=batch)

    reference = torch.nn.Sequential(build_model(), build_model()).double()
    batches = torch.cat([make_batch(reference, 0, each) for each in range(n)])
    (3 * (reference(batches) - batches).square().mean()).backward()
    assert_close(list_gradients(parts), list_gradients(reference))
    assert handle.state["step"] == 1


def build_ddp(*, is_manual=True):
    ddp = DistributedDataParallel(build_model(), bucket_cap_mb=1e-4)
    ddp.require_manual_backward_finalization = is_manual
    return ddp


def run_ddp_backward(ddp, step, rank):
    ddp.zero_grad()
    compute_loss(ddp, step, rank).backward()
    if ddp.require_manual_backward_finalization:
        ddp.finalize_backward()


def take_ddp_step(ddp, optimizer, step, rank):
    run_ddp_backward(ddp, step, rank)
    optimizer.step()


@on_ranks(2, every=(None, 2))
def test_manually_finalized_ddp_matches_the_reference_before_and_after_removing_the_pipeline(rank, n, every):
    ddp = build_ddp()
    optimizer = build_sgd(ddp)
    handle = pc.attach(build_diloco(every) if every else MEAN, ddp, optimizer)
    train(ddp, optimizer, range(4), take_ddp_step)
    handle.remove()
    train(ddp, optimizer, [4], take_ddp_step)

    reference = (Reference(n, every, OUTER_LR) if every else Reference(n)).train(range(4))
    assert_close(ddp, Reference(n, model=reference.models[0]).train([4]).models[0])


@on_ranks(2)
def test_ddp_rolls_back_discarded_gradients(rank, n):
    def run(ddp, discards):
        optimizer = build_sgd(ddp)
        pc.attach(INT8, ddp, optimizer)
        for step in range(4):
            for _ in range(discards):
                run_ddp_backward(ddp, 9, rank)
            take_ddp_step(ddp, optimizer, step, rank)
        return ddp

    assert_close(run(build_ddp(), discards=1), run(build_ddp(is_manual=False), discards=0), atol=0)


@on_ranks(2, has_module=(True, False))
def test_ddp_raises_the_error_of_a_pipeline_when_it_finalizes(rank, n, has_module):
    ddp = build_ddp()
    ddp.register_comm_hook(None, pc.as_ddp_hook("bf16" if rank else "dense", ddp if has_module else None))
    for step in range(2):
        compute_loss(ddp, step, rank).backward()
        with pytest.raises(pc.TreeMismatchError, match="bf16"):
            ddp.finalize_backward()


@on_ranks(2, fails=(False, True))
def test_calling_finalize_backward_through_a_saved_bound_method_warns_or_raises_in_the_next_step(rank, n, fails):
    ddp = build_ddp()
    ddp.register_comm_hook(None, pc.as_ddp_hook("bf16" if rank and fails else "dense"))
    finalize_backward = ddp.finalize_backward
    compute_loss(ddp, 0, rank).backward()
    finalize_backward()
    if fails:
        with pytest.raises(pc.TreeMismatchError, match="bf16"):
            compute_loss(ddp, 1, rank).backward()
    else:
        with pytest.warns(RuntimeWarning, match="instead of keeping the bound method"):
            run_ddp_backward(ddp, 1, rank)
        assert_close(list_gradients(ddp), [compute_gradients(n, [1]).mean(0)])


@on_ranks(4, layout=("nodes", "inner module"))
def test_manual_finalization_raises_unless_the_pipeline_is_the_ddp_comm_hook(rank, n, layout):
    ddp = build_ddp()
    if layout == "nodes":
        layouts.attach(layout, MEAN, ddp)
    else:
        with pytest.warns(RuntimeWarning, match="DDP is switched off"):
            pc.attach(MEAN, ddp.module)
    with pytest.raises(pc.PipelineError, match="require_manual_backward_finalization"):
        compute_loss(ddp, 0, rank).backward()
