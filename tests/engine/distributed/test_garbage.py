"""Tests that a call frees its tensors when it returns, without the cyclic garbage collector."""

import gc

import pytest
import torch
from torch import nn

import ptcollect as pc
from tests.support.nodes import connect_nodes
from tests.support.ranks import on_ranks

TEXTS = (
    "dense",
    "bf16",
    "sqrt8",
    "int8",
    "topk",
    "low_rank",
    'chain(bucketize(), shard(), compress("sqrt8"), all_to_all_avg())',
    'chain(error_feedback(), bucketize(), shard(), compress("sqrt8"), ring_reduce())',
    "chain(shard(), all_reduce())",
)


def list_garbage(action):
    """Return the shapes of the tensors that a later call of `action` leaves in reference cycles."""
    action()
    action()
    gc.collect()
    gc.disable()
    try:
        action()
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        return [tuple(each.shape) for each in gc.garbage if type(each) is torch.Tensor]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


def check_garbage(text, way, device="cpu", group=None):
    pipeline, model = pc.parse(text), nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64)).to(device)
    state = pipeline.init(dict(model.named_parameters()))
    if way == "ddp":
        model = nn.parallel.DistributedDataParallel(model, process_group=group)
    handle = None if way == "direct" else pc.attach(pipeline, model, group=group, replicas="broadcast")

    def take_step():
        nonlocal state
        model.zero_grad()
        model(torch.ones(1, 64, device=device)).sum().backward()
        if handle is None:
            _, state = pipeline.update({path: x.grad for path, x in model.named_parameters()}, state, group=group)

    assert not list_garbage(take_step), (text, way)
    if handle is not None:
        handle.remove()


@pytest.mark.usefixtures("_both_transports")
@on_ranks(4, way=("direct", "ddp", "plain"))
def test_a_step_on_two_nodes_leaves_no_tensor_in_a_cycle(rank, n, way):
    group = connect_nodes((0, 0, 1, 1))
    gc.collect()
    gc.freeze()  # makes the collections fast
    try:
        for text in TEXTS:
            check_garbage(text, way, group=group)
    finally:
        gc.unfreeze()
