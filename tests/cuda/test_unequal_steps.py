"""Skipped steps and discarded gradients on NCCL, where a collective returns before it has run."""

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.cuda.process_groups import RECORDING, run_on_gpus
from tests.cuda.training import (
    assert_replicas_equal,
    build_model,
    build_sgd,
    compute_loss,
    gather_weights,
    make_batch,
    measure_error,
    wrap_model,
)
from tests.gpu.devices import reuses_ranks
from tests.support.gates import hasten_notices

EAGER = {"PTCOLLECT_KERNELS": "0"}
ITERATIONS, BAD_ITERATION = 10, 2
LOCAL_SGD = pc.chain(pc.local_sgd(4), pc.bucketize(), pc.average())


def train_with_skip(rank, model, optimizer, *, is_late, reads_log):
    for iteration in range(ITERATIONS):
        optimizer.zero_grad()
        loss = compute_loss(model, make_batch(rank, iteration).cuda())
        loss.backward()
        if not (is_late and iteration == BAD_ITERATION):
            optimizer.step()
        dist.all_reduce(logged := loss.detach().clone())
        if reads_log:
            logged.item()


def train_replicas_on_cpu(replicas, rounds_after):
    """Return the final weights of a float64 local SGD reference in which the last replica skips one step.

    `replicas` lists the ranks of each replica.
    """
    models = [build_model().double() for _ in replicas]
    for iteration in range(ITERATIONS):
        for model, ranks in zip(models, replicas, strict=True):
            model.zero_grad()
            losses = [compute_loss(model, make_batch(rank, iteration).double()) for rank in ranks]
            (sum(losses) / len(ranks)).backward()
            if model is not models[-1] or iteration != BAD_ITERATION:
                build_sgd(model).step()
        if iteration in (*rounds_after, ITERATIONS - 1):
            for params in zip(*(model.parameters() for model in models), strict=True):
                mean = sum(param.detach() for param in params) / len(params)
                for param in params:
                    param.data.copy_(mean)
    return gather_weights(models[0])


def check_postponed_round(rank, n, wrapper, group):
    replicas = [[0], [1]] if n == 2 else [[0, 1], [2, 3]]
    for reads_log in (True, False):
        with hasten_notices():
            model = wrap_model(wrapper, build_model())
            handle = pc.attach(LOCAL_SGD, model, optimizer := build_sgd(model), group=group)
            train_with_skip(rank, model, optimizer, is_late=rank in replicas[-1], reads_log=reads_log)
            handle.finish()
        assert measure_error(gather_weights(model), train_replicas_on_cpu(replicas, (4, 8))) < 1e-4
        handle.remove()


@pytest.mark.parametrize(("n", "wrapper", "group"), [(2, "ddp", None), (4, "hsdp", None), (4, "ddp", "nodes")])
def test_an_outer_step_is_postponed_while_a_lagging_rank_is_in_a_user_collective(n, wrapper, group):
    run_on_gpus(n, check_postponed_round, nodes=n // 2, environment=EAGER | RECORDING, wrapper=wrapper, group=group)


def check_equal_replicas(rank, n):
    delayed = pc.chain(pc.streaming_diloco(4, fragments=2, delay=1), pc.bucketize(), pc.average())
    for pipeline in (delayed, pc.chain(pc.local_sgd(4), pc.gossip_avg(pc.topologies.ring()))):
        with hasten_notices():
            model = wrap_model("plain", build_model())
            handle = pc.attach(pipeline, model, optimizer := build_sgd(model))
            train_with_skip(rank, model, optimizer, is_late=rank == 1, reads_log=False)
            handle.finish()
        assert_replicas_equal(gather_weights(model))
        handle.remove()


def test_delayed_rounds_and_gossip_end_with_equal_replicas():
    run_on_gpus(2, check_equal_replicas, environment=EAGER | RECORDING)


def check_discards(rank, n, wrapper):
    runs = []
    for has_discards in (False, True):
        model = wrap_model(wrapper, build_model())
        handle = pc.attach("int8", model, optimizer := build_sgd(model))
        for step in range(3):
            if has_discards:
                (100 * compute_loss(model, make_batch(rank, 50 + step).cuda())).backward()
                optimizer.zero_grad(set_to_none=step == 1)
            compute_loss(model, make_batch(rank, step).cuda()).backward()
            optimizer.step()
            optimizer.zero_grad()
        runs.append(gather_weights(model))
        handle.remove()
    assert torch.equal(*runs)


@reuses_ranks
@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_discarded_gradients_do_not_affect_the_final_weights(wrapper):
    run_on_gpus(2, check_discards, environment=EAGER, wrapper=wrapper)
