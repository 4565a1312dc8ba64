"""Bounds the Python work that `attach` adds for each parameter of a plain module."""

import sys
import threading
from pathlib import Path

import pytest
import torch
from torch import nn

import ptcollect as pc
from tests.support import ranks

MAX_CALLS = 45


def count_calls_per_parameter(rank, n):
    package, calls = str(Path(pc.__file__).parent), 0

    def count_call(frame, event, _):
        nonlocal calls
        while frame is not None and not frame.f_code.co_filename.startswith(package):
            frame = frame.f_back
        calls += frame is not None and event in ("call", "c_call")

    def count_step(layers):
        model = nn.Sequential(*[nn.Linear(16, 16, bias=False) for _ in range(layers)])
        handle, counts = pc.attach("sqrt8", model, replicas="trust"), []
        sys.setprofile(count_call)
        for _ in range(5):
            model.zero_grad()
            before = calls
            model(torch.ones(16)).sum().backward()
            counts.append(calls - before)
        sys.setprofile(None)
        handle.remove()
        return min(counts)

    torch.optim.SGD([torch.zeros(1)])  # this imports the compiler, as in any job, which adds calls
    threading.setprofile(count_call)  # for the communication thread
    calls_per_parameter = (count_step(220) - count_step(20)) / 200
    threading.setprofile(None)
    return calls_per_parameter


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="each version of Python makes another number of calls")
def test_each_parameter_costs_few_calls():
    assert 10 < min(ranks.run(2, count_calls_per_parameter, new=True)) <= MAX_CALLS
    ranks.discard(2)  # their threads still count
