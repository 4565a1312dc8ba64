"""The step time of the `plan` command, and the shortcuts that make it fast without changing a result."""

from __future__ import annotations

import re
from unittest import mock

import pytest
import torch
from torch.overrides import TorchFunctionMode

import ptcollect as pc
from ptcollect.commands import candidates
from ptcollect.engine.simulation.shapes import ShapeCache
from tests.engine.simulation.test_plan import run


@pytest.mark.parametrize(
    ("params", "bandwidth", "dense", "bf16"),
    [
        ("1M", "8mbit", "10 s", ("8.01 s", "0.8")),  # one bucket overlaps nothing; 7 and 6 ms of CPU time
        ("20M", "160mbit", "7.42 s", ("6.74 s", "0.908")),  # backward hides two thirds; 89 and 69 ms of CPU time
    ],
)
def test_the_reported_step_time_includes_compute(params, bandwidth, dense, bf16):
    link = ("--bandwidth", bandwidth, "--latency", "0s")
    output = run("--params", params, "--world", "2", *link, "--compute", "6s", "--pipelines", "dense,bf16").output
    rows = [re.split(" {2,}", line) for line in output.split("\n\n")[1].splitlines()[3:]]
    times = {row[0]: (row[1], row[2]) for row in rows}
    assert times["dense"] == (dense, "1")  # 4 s of communication
    assert times["bf16"] == bf16  # 2 s


@pytest.mark.parametrize(("latency", "plans", "warnings"), [("1ms", 1, 0), ("1s", 2, 1)])
def test_the_latency_warning_costs_an_extra_plan_call_only_on_high_latency_links(latency, plans, warnings):
    link = pc.Link("100mbit", latency)
    with mock.patch.object(candidates, "plan", wraps=pc.plan) as plan:
        (row,) = candidates.compare([("dense", pc.parse("dense"))], "1M", world=4, link=link)
    assert (plan.call_count, len(row.warnings)) == (plans, warnings)


def test_cached_shapes_strides_and_dtypes_match_torch():
    matrix = torch.empty(4, 4, device="meta")
    tensors = [matrix, matrix.T, matrix[0], matrix[:1], matrix.half(), matrix.long()]

    def describe_results():
        pairs = [(left, right) for left in tensors for right in (*tensors, 2, 2.0)]
        results = [result for left, right in pairs for result in (left + right, left - right, right * left)]
        return [(result.shape, result.stride(), result.dtype) for result in results]

    expected = describe_results()
    with ShapeCache():
        assert describe_results() == describe_results() == expected
        assert [(torch.ones(()) * factor).item() for factor in (2, 3)] == [2, 3]


@pytest.mark.parametrize("every_rank", [False, True])
def test_plan_infers_the_shapes_of_identical_layers_only_once(every_rank):
    calls = []

    class Recorder(TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            calls.append(func)
            return func(*args, **(kwargs or {}))

    def count_products(layers):
        calls.clear()
        with Recorder():
            cost = pc.plan(
                "chain(diloco(500), bucketize(), average())",
                [(64,)] * layers,
                world=4,
                link=pc.Link("1gbit"),
                every_rank=every_rank,
            )
            assert cost.peak_bytes
        return calls.count(torch.Tensor.mul)

    assert 0 < count_products(2) == count_products(8)
