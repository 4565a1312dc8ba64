"""Tests that a step under DDP runs no Python code in a finalizer, where a pending Ctrl-C would be ignored."""

import gc
import sys
import weakref

import torch
from torch import nn

import ptcollect as pc
from tests.support.ranks import on_ranks


@on_ranks(2, name=("sqrt8", "int8"))
def test_no_weak_dictionary_loses_a_key_during_a_step(rank, n, name):
    def record_callback(frame, event, _):
        is_callback = event == "call" and frame.f_code.co_name in ("remove", "_remove")
        if is_callback and frame.f_code.co_filename in (weakref.__file__, torch.utils.weak.__file__):
            callers.append(frame.f_back.f_code.co_name)

    model, callers = nn.parallel.DistributedDataParallel(nn.Linear(64, 64)), []
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    handle = pc.attach(name, model, optimizer)
    gc.collect()  # the models of earlier tests
    sys.setprofile(record_callback)
    try:
        for _ in range(3):  # DDP replaces its buckets in the second step
            optimizer.zero_grad()
            model(torch.full((2, 64), rank + 1.0)).sum().backward()
            optimizer.step()
    finally:
        sys.setprofile(None)
    handle.remove()
    assert not callers
