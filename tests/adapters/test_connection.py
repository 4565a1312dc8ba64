"""Tests of when adapters such as `attach` connect to the other ranks, and when they release their resources.

An adapter must connect when it is created, and release its resources when the process group is destroyed.
"""

import gc
import os
import weakref
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.engine.distributed.engine import _here
from tests.adapters import layouts
from tests.adapters.replicas import MEAN, build_diloco, build_sgd, take_step, train
from tests.support import ranks
from tests.support.platforms import needs_shared_memory
from tests.support.ranks import on_ranks

ADAPTERS = {
    "plain": lambda model: pc.attach(MEAN, model, replicas="trust"),
    "plain, on weights": lambda model: pc.attach(build_diloco(1), model, build_sgd(model), replicas="trust"),
    "plain, overlap": lambda model: pc.overlap(MEAN, model, replicas="trust"),
    "ddp": lambda model: pc.attach(MEAN, model),
    "ddp, hook": lambda model: pc.as_ddp_hook(MEAN, model),
    "fsdp": lambda model: pc.sync_fsdp(MEAN, model),
}


@on_ranks(2, name=ADAPTERS)
def test_adapter_creates_its_process_group_before_the_first_step(rank, n, name):
    ADAPTERS[name](layouts.build(name.partition(",")[0]))
    assert [len(communicator.groups.private) for communicator in _here.of_groups.values()] == [1]


@on_ranks(3, ends={1: 7})
def test_rank_exit_before_the_first_step_raises_on_its_peers(rank, n):
    model = layouts.build("ddp")
    pc.attach("int8", model)
    if rank == 1:
        os._exit(7)
    with pytest.raises(RuntimeError, match="rank 1"):
        take_step(model, build_sgd(model), 0, rank)


@on_ranks(2, pipeline=("dense", "int8", "recipes.diloco(2)"))
def test_ddp_is_freed_without_garbage_collection_after_its_group_is_destroyed(rank, n, pipeline):
    """Reference counting alone frees an attached DDP module after ``destroy_process_group()``.

    A leaked module would keep the store's port bound. A script that creates a process group for each cross-validation
    fold could then not start its next fold.
    """

    def run_fold():
        model = layouts.build("ddp")
        optimizer = build_sgd(model)
        pc.attach(pipeline, model, optimizer)
        train(model, optimizer, range(8))
        gc.collect()  # collect the garbage of DDP's constructor
        dist.barrier()
        dist.destroy_process_group()
        return weakref.ref(model)

    gc.disable()
    try:
        assert run_fold()() is None
    finally:
        gc.enable()


@on_ranks(2)
def test_attach_after_a_failure_on_one_rank_does_not_hang(rank, n):
    def fail_on_first_rank(tree):
        if rank == 0:
            raise KeyError("only here")
        return tree

    with pytest.raises(KeyError, match="only here") if rank == 0 else nullcontext():
        pc.chain(MEAN, pc.stateless(fail_on_first_rank))(torch.ones(1))
    model = layouts.build("ddp")
    pc.attach(MEAN, model)
    dist.barrier()
    with pytest.raises(pc.PeerLostError, match="the previous call failed on rank 0"):
        take_step(model, build_sgd(model), 0, rank)


@needs_shared_memory
def test_signal_handler_can_destroy_the_group_while_the_shared_memory_lock_is_held(monkeypatch):
    monkeypatch.setenv(ranks.SHARED_MEMORY, "1")
    assert ranks.run(2, destroy_within_lock) == [False, False]


def destroy_within_lock(rank, n):
    MEAN(torch.ones(1))
    dist.barrier()
    (communicator,) = _here.of_groups.values()
    with communicator.groups.private[None].host._lock:  # as the interrupted frame would
        dist.destroy_process_group()
    return bool(communicator.groups.private)
