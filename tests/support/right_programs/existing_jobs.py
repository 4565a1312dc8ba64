"""Right programs with collectives, wrappers or parameters that a gradient pipeline does not manage."""

import copy
import pickle

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.adapters.replicas import LR, MEAN, assert_close, assert_equal_on_ranks, build_model, build_sgd, compute_loss
from tests.support.nodes import launch_as
from tests.support.right_programs.loop import STEPS, average_by_hand, list_gradients, train, train_alone


class DividedOptimizer(torch.optim.Optimizer):
    """Computes each normalized update on one of `ranks` ranks and all-reduces them, as a distributed Muon does."""

    def __init__(self, model, ranks=1):
        super().__init__(model.parameters(), {})
        self.ranks = ranks

    @torch.no_grad()
    def step(self, closure=None):
        if closure is not None:
            torch.enable_grad()(closure)()
        for index, param in enumerate(self.param_groups[0]["params"]):
            is_own = (index - dist.get_rank()) % self.ranks == 0
            update = param.grad / (1 + param.grad.norm()) * is_own
            if self.ranks > 1:
                dist.all_reduce(update)
            param.sub_(update, alpha=LR)


def all_reduce_updates_in_the_optimizer(rank, n):
    ddp = DistributedDataParallel(build_model())
    pc.attach(MEAN, ddp)
    assert_close(train(ddp, DividedOptimizer(ddp, n)), train_alone(build_optimizer=DividedOptimizer))


def all_reduce_updates_after_a_closure(rank, n):
    ddp, alone = DistributedDataParallel(build_model()), build_model().double()
    pc.attach(MEAN, ddp)
    for model, optimizer, ranks in ((ddp, DividedOptimizer(ddp, n), [rank]), (alone, DividedOptimizer(alone), [0, 1])):
        for step in STEPS:
            model.zero_grad()
            loss = sum(compute_loss(model, step, each) for each in ranks) / len(ranks)
            optimizer.step(loss.backward)
    assert_close(ddp, alone)


def average_the_weights_with_torchs_averager(rank, n):
    ddp, averager = DistributedDataParallel(build_model()), PeriodicModelAverager(period=2, warmup_steps=0)
    pc.attach(MEAN, ddp)
    train(ddp, build_sgd(ddp), after_step=lambda: averager.average_parameters(ddp.parameters()))
    assert_close(ddp, train_alone())


def all_reduce_metrics(rank, n):
    ddp = DistributedDataParallel(build_model())
    pc.attach(MEAN, ddp)
    assert_close(train(ddp, build_sgd(ddp), after_backward=lambda: dist.all_reduce(torch.ones(40))), train_alone())


def all_reduce_squared_gradients(rank, n):
    """Estimate the diagonal of the Fisher matrix, which has the size of the gradients."""
    ddp = DistributedDataParallel(build_model())
    pc.attach(MEAN, ddp)
    train(ddp, build_sgd(ddp), after_backward=lambda: average_by_hand(grad**2 for grad in list_gradients(ddp)))
    assert_close(ddp, train_alone())


def bypass_ddp_and_average_by_hand(rank, n):
    ddp = DistributedDataParallel(model := build_model())
    handle = pc.attach("sqrt8", ddp, optimizer := build_sgd(model))
    train(model, optimizer, after_backward=lambda: average_by_hand(list_gradients(model)))
    assert handle.metrics()["bytes"] == 0
    assert_close(model, train_alone())


def bypass_ddp_and_call_sync_grads(rank, n):
    """Follow the advice that `bypass_ddp_and_average_by_hand` gets."""
    ddp = DistributedDataParallel(model := build_model())
    pc.attach(MEAN, ddp, optimizer := build_sgd(model)).remove()
    assert_close(train(model, optimizer, after_backward=lambda: pc.sync_grads(MEAN, model)), train_alone())


def call_sync_grads_under_no_sync(rank, n):
    ddp = DistributedDataParallel(model := build_model())
    with ddp.no_sync():
        train(ddp, build_sgd(ddp), after_backward=lambda: pc.sync_grads(MEAN, ddp))
    assert_close(model, train_alone())


def attach_to_each_ddp(rank, n):
    model = build_model()
    parts = [DistributedDataParallel(model[:2]), DistributedDataParallel(model[2:])]
    for part in parts:
        pc.attach(MEAN, part)
    assert_close(train(nn.Sequential(*parts), build_sgd(model)), train_alone())


def _unfreeze_after_wrapping(synchronize):
    model = build_model()
    model[0].requires_grad_(False)
    synchronize(ddp := DistributedDataParallel(model))
    model[0].requires_grad_(True)
    train(ddp, build_sgd(ddp), after_backward=lambda: average_by_hand(list_gradients(model[0])))
    assert_close(model, train_alone())


def average_an_unfrozen_layer_by_hand(rank, n):
    _unfreeze_after_wrapping(lambda ddp: pc.attach(MEAN, ddp))


def average_an_unfrozen_layer_beside_a_hook(rank, n):
    _unfreeze_after_wrapping(lambda ddp: ddp.register_comm_hook(None, pc.as_ddp_hook(MEAN, ddp)))


def keep_a_marked_layer_on_each_rank(rank, n):
    models = []
    for is_attached in (True, False):
        model = build_model()
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["0.weight", "0.bias"])
        ddp, optimizer = DistributedDataParallel(model), build_sgd(model)
        if is_attached:
            pc.attach(MEAN, ddp, optimizer)
        models.append(train(ddp, optimizer))
    assert_close(*models)


def _train_a_head_outside_the_model(average):
    model = build_model()
    pc.attach(MEAN, model[:-1], optimizer := build_sgd(model))
    assert_close(train(model, optimizer, after_backward=lambda: average(model[-1])), train_alone())


def average_an_outside_head_with_sync_grads(rank, n):
    _train_a_head_outside_the_model(lambda head: pc.sync_grads(MEAN, head))


def average_an_outside_head_by_hand(rank, n):
    _train_a_head_outside_the_model(lambda head: average_by_hand(list_gradients(head)))


def debug_a_job_for_several_nodes_on_one(rank, n):
    ddp = DistributedDataParallel(build_model())
    with launch_as({"GROUP_RANK": "0"}):
        pc.attach("sqrt8", ddp, group="nodes")
    assert_close(train(ddp, build_sgd(ddp)), train_alone())


def keep_a_replica_for_each_isolated_rank(rank, n):
    model = build_model()
    with launch_as({"LOCAL_WORLD_SIZE": "1"}, "aab"[rank]):
        pc.attach(MEAN, model, group="nodes")
    assert_close(train(model, build_sgd(model)), train_alone())


def register_a_sparse_hook_with_its_module(rank, n):
    ddp = DistributedDataParallel(build_model())
    ddp.register_comm_hook(None, pc.as_ddp_hook("topk", ddp))
    assert_equal_on_ranks(train(ddp, build_sgd(ddp)))


def finalize_backward_by_hand(rank, n):
    ddp = DistributedDataParallel(build_model())
    ddp.require_manual_backward_finalization = True
    pc.attach(MEAN, ddp)
    assert_close(train(ddp, build_sgd(ddp), after_backward=lambda: ddp.finalize_backward()), train_alone())  # noqa: PLW0108


def copy_and_pickle_an_attached_model(rank, n):
    model = build_model()
    pc.attach(MEAN, model, optimizer := build_sgd(model))
    train(model, optimizer)
    assert_close(copy.deepcopy(model), train_alone())
    assert_close(pickle.loads(pickle.dumps(model)), train_alone())
