"""Adapters connect when they are made, so a rank that dies in its first forward pass is noticed at once."""

import os

import pytest

import ptcollect as pc
from ptcollect.runtime.engine import _here
from tests.adapters import layouts
from tests.adapters.replicas import MEAN, build_diloco, build_sgd, take_step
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
def test_an_adapter_is_connected_before_its_first_step(rank, n, name):
    ADAPTERS[name](layouts.build(name.partition(",")[0]))
    assert [len(communicator.private) for communicator in _here.of_groups.values()] == [1]


@on_ranks(3, ends={1: 7})
def test_a_death_before_the_first_step_raises_on_the_others(rank, n):
    model = layouts.build("ddp")
    pc.attach("int8", model)
    if rank == 1:
        os._exit(7)
    with pytest.raises(RuntimeError, match="rank 1"):
        take_step(model, build_sgd(model), 0, rank)
