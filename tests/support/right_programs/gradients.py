"""Right programs that freeze parameters, discard gradients or keep a gradient pipeline's state in unusual ways."""

import gc
from contextlib import nullcontext
from datetime import timedelta
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.adapters import transfer
from ptcollect.errors import warn_caller
from tests.adapters.replicas import LR, MEAN, assert_close, assert_equal_on_ranks, build_model, build_sgd, compute_loss
from tests.adapters.sliced import pretend_large
from tests.support.right_programs.loop import STEPS, average_by_hand, list_gradients, run_backward, train, train_alone

FEEDBACK = "chain(error_feedback(), bucketize(), compress('int8'), ring_reduce())"


def _train_gan(synchronize, *, steps_late):
    generator, critic = gan = nn.Sequential(build_model(0), build_model(1))
    optimizers = [build_sgd(critic), build_sgd(generator)]
    for step in STEPS:
        gan.zero_grad()
        critic.requires_grad_(True)
        run_backward(critic, step, [dist.get_rank()])
        synchronize(gan)
        if not steps_late:
            optimizers[0].step()
        critic.requires_grad_(False)
        run_backward(gan, step, [dist.get_rank()])
        synchronize(gan)
        for optimizer in optimizers if steps_late else optimizers[1:]:
            optimizer.step()
    return gan


def _compare_gans(synchronize=lambda gan: pc.sync_grads(MEAN, gan), *, steps_late):
    gan = _train_gan(synchronize, steps_late=steps_late)
    by_hand = _train_gan(
        lambda gan: average_by_hand(grad for grad in list_gradients(gan) if grad is not None), steps_late=steps_late
    )
    assert_close(gan, by_hand)


def freeze_the_critic_after_its_step(rank, n):
    _compare_gans(steps_late=False)


def freeze_the_critic_before_its_step(rank, n):
    _compare_gans(steps_late=True)


def pass_each_part_of_a_gan_to_its_own_call(rank, n):
    def average_trained_part(gan):
        pc.sync_grads(MEAN, gan[1] if gan[1][0].weight.requires_grad else gan[0])

    _compare_gans(average_trained_part, steps_late=True)


def _train_with_frozen_statistics(**options):
    @torch.no_grad()
    def update_mean(module, inputs):
        module.moving_mean.lerp_(inputs[0].mean(0), 0.1)

    model = build_model()
    model.moving_mean = nn.Parameter(torch.zeros(4), requires_grad=False)
    model.register_forward_pre_hook(update_mean)
    train(model, build_sgd(model), after_backward=lambda: pc.sync_grads(MEAN, model, **options))
    del model.moving_mean
    assert_close(model, train_alone())


def update_frozen_statistics_in_forward(rank, n):
    _train_with_frozen_statistics()


def update_frozen_statistics_without_the_check(rank, n):
    _train_with_frozen_statistics(check="off")


def _average_each_layer(frozen_layers):
    def build():
        torch.manual_seed(0)
        model = nn.Sequential(*[nn.Linear(4, 4) for _ in range(6)])
        model[:frozen_layers].requires_grad_(False)
        return model

    def average():
        for layer in model:
            layer.weight.grad, layer.bias.grad = mean(list_gradients(layer))

    model, mean = build(), pc.ring_reduce()
    train(model, build_sgd(model), range(3), after_backward=average)
    assert_close(model, train_alone(build(), steps=range(3)))


def average_each_layer_after_four_frozen_ones(rank, n):
    _average_each_layer(4)


def average_each_layer_after_five_frozen_ones(rank, n):
    _average_each_layer(5)


def call_sync_grads_in_steps_without_a_batch(rank, n):
    model, steps = build_model(), [step for step in STEPS if step % 3 != 1]  # the replicas are compared in step 7
    optimizer = build_sgd(model)
    for step in STEPS:
        model.zero_grad()
        if step in steps:
            run_backward(model, step, [rank])
        pc.sync_grads(MEAN, model)
        optimizer.step()
    assert_close(model, train_alone(steps=steps))


def keep_a_state_for_each_task(rank, n):
    model, states = build_model(), []
    train(model, build_sgd(model), after_backward=lambda: states.append(pc.sync_grads(FEEDBACK, model, None)))
    assert_equal_on_ranks(model)
    assert_close(model, train_alone(), atol=0.01)


def _start(pipeline):
    ddp = DistributedDataParallel(build_model())
    optimizer = build_sgd(ddp)
    if pipeline:
        pc.attach(pipeline, ddp, optimizer)
    return ddp, optimizer


def _train_with_sam(pipeline):
    ddp, optimizer = _start(pipeline)
    for step in STEPS:
        ddp.zero_grad()
        with ddp.no_sync():
            run_backward(ddp, step, [dist.get_rank()])
        weights = [param.detach().clone() for param in ddp.parameters()]
        for param in ddp.parameters():
            param.data.add_(param.grad, alpha=0.05)
        ddp.zero_grad()
        run_backward(ddp, step, [dist.get_rank()])
        for param, weight in zip(ddp.parameters(), weights, strict=True):
            param.data.copy_(weight)
        optimizer.step()
    return ddp


def perturb_each_ranks_weights_as_sam_does(rank, n):
    assert_equal_on_ranks(ddp := _train_with_sam(FEEDBACK))
    assert_close(ddp, _train_with_sam(None), atol=0.01)


def _train_with_mixed_gradients(pipeline):
    ddp, optimizer = _start(pipeline)
    for step in STEPS:
        tasks = []
        for task in range(2):
            ddp.zero_grad()
            run_backward(ddp, 2 * step + task, [dist.get_rank()])
            tasks.append([grad.clone() for grad in list_gradients(ddp)])
        for param, first, second in zip(ddp.parameters(), *tasks, strict=True):
            param.grad = first.lerp(second, 0.25)
        optimizer.step()
    return ddp


def mix_the_gradients_of_two_tasks(rank, n):
    assert_equal_on_ranks(ddp := _train_with_mixed_gradients(FEEDBACK))
    assert_close(ddp, _train_with_mixed_gradients(None), atol=0.01)


def _compare_with_discarded_passes(*, synchronizes, steps):
    ddp, optimizer = _start(FEEDBACK)
    for step in STEPS:
        if step in steps:
            ddp.zero_grad()
            with nullcontext() if synchronizes else ddp.no_sync():
                compute_loss(ddp, 99, dist.get_rank()).backward()
        train(ddp, optimizer, [step])
    assert_close(ddp, train(*_start(FEEDBACK)), atol=0)


def discard_a_pass_in_each_step(rank, n):
    _compare_with_discarded_passes(synchronizes=True, steps=STEPS)


@pretend_large
def discard_a_large_models_pass_in_each_step(rank, n):
    _compare_with_discarded_passes(synchronizes=True, steps=STEPS)


@pretend_large
def discard_a_large_models_late_pass_under_no_sync(rank, n):
    _compare_with_discarded_passes(synchronizes=False, steps=[5])


def _clip_with_a_scaler(*, unscales):
    model, scaler = build_model(), torch.amp.GradScaler("cpu", init_scale=1024.0)
    optimizer, clip = build_sgd(model), pc.chain(MEAN, pc.clip_by_global_norm(0.5))
    for step in STEPS:
        model.zero_grad()
        for batch in (2 * step, 2 * step + 1):
            scaler.scale(compute_loss(model, batch, dist.get_rank()) / 2).backward()
        if unscales:
            scaler.unscale_(optimizer)
        pc.sync_grads(clip, model, **{} if unscales else {"loss_scale": scaler})
        scaler.step(optimizer)
        scaler.update()
    alone = build_model().double()
    train(
        alone, build_sgd(alone), after_backward=lambda: nn.utils.clip_grad_norm_(alone.parameters(), 0.5), ranks=[0, 1]
    )
    assert_close(model, alone)


def clip_scaled_gradients(rank, n):
    _clip_with_a_scaler(unscales=False)


def clip_unscaled_gradients(rank, n):
    _clip_with_a_scaler(unscales=True)


def run_a_linear_custom_stage_on_scaled_gradients(rank, n):
    model, scaler = build_model(), torch.amp.GradScaler("cpu", init_scale=1024.0)
    negate = pc.stateless(lambda tree: {path: -grad for path, grad in tree.items()})
    optimizer, pipeline = torch.optim.SGD(model.parameters(), LR, maximize=True), pc.chain(MEAN, negate)
    for step in STEPS:
        model.zero_grad()
        for batch in (2 * step, 2 * step + 1):
            scaler.scale(compute_loss(model, batch, rank) / 2).backward()
        pc.sync_grads(pipeline, model)
        scaler.step(optimizer)
        scaler.update()
    assert_close(model, train_alone())


def skip_a_step_with_nan_in_the_loop(rank, n):
    model, state, pipeline = build_model(), None, pc.chain(pc.skip_nonfinite(), MEAN)
    optimizer = build_sgd(model)
    for step in STEPS:
        model.zero_grad()
        run_backward(model, step, [rank])
        if (step, rank) == (2, 1):
            model[0].bias.grad[0] = torch.inf
        state = pc.sync_grads(pipeline, model, state)
        if all(grad.isfinite().all() for grad in list_gradients(model)):
            optimizer.step()
    assert_close(model, train_alone(steps=[step for step in STEPS if step != 2]))


def save_while_one_rank_is_late(rank, n):
    def remind(*arguments):
        warn_caller(*arguments)
        store.set("reminded", "")

    ddp, store = DistributedDataParallel(build_model()), dist.distributed_c10d._get_default_store()
    handle = pc.attach(FEEDBACK, ddp, optimizer := build_sgd(ddp))
    train(ddp, optimizer, STEPS[:2])
    if rank == 1:
        store.wait(["reminded"], timedelta(seconds=20))
    with mock.patch.multiple(transfer, _PATIENCE=0.05, warn_caller=remind) if rank == 0 else nullcontext():
        handle.load_state_dict(handle.state_dict())
    assert_close(train(ddp, optimizer, STEPS[2:]), train(*_start(FEEDBACK)), atol=0)


def attach_to_a_second_container_of_the_same_parameters(rank, n):
    first = nn.Linear(2, 1, bias=False)
    weight = first.weight
    pc.attach(MEAN, first)
    del first
    gc.collect()
    handle = pc.attach(MEAN, nn.ParameterList([weight]))
    (weight * (1.0 + rank)).sum().backward()
    handle.remove()
    assert weight.grad.tolist() == [[(n + 1) / 2] * 2]
