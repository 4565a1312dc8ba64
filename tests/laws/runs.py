"""Pipelines, parametrizations and simulation helpers shared by the invariant tests."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor

import ptcollect as pc
from tests.support import codec_table, oracle
from tests.support.tables import PLAIN_MEANS, Row


@dataclass(frozen=True, repr=False)
class counting(pc.Transform):
    """A transform whose only state is a count of its calls."""

    stateful = True

    def init(self, inner, params):
        return {"calls": 0, "inner": inner.begin(params)}

    async def update(self, inner, tree, state, comm):
        out, inner_state = await inner.apply(tree, state["inner"], comm)
        return out, {"calls": state["calls"] + 1, "inner": inner_state}


def assert_no_complaints(complaints: list[str]) -> None:
    assert not complaints, f"{len(complaints)} complaints, the first ones:\n" + "\n".join(complaints[:5])


CODED = [
    Row(pc.chain(pc.error_feedback(), pc.compress(codec), pc.all_gather_avg()), ()) for codec in codec_table.CODECS
]


MEANS = tuple(mean for mean in PLAIN_MEANS if mean != pc.auto_reduce())
every_mean = pytest.mark.parametrize(
    "mean", [*MEANS, *(pc.chain(pc.bucketize(16), reducer) for reducer in MEANS)], ids=repr
)


def simulate_consensus(pipeline: pc.Pipeline, inputs: list[Tensor], **options: Any) -> Tensor:
    """Simulate `pipeline`, assert that all ranks get bitwise identical results, and return that result."""
    results = pc.simulate(pipeline, inputs, **options).trees
    assert all(oracle.same_bits(each, results[0]) for each in results)
    return results[0]


RING = pc.chain(pc.bucketize(), pc.ring_reduce())
every_reducer = pytest.mark.parametrize("pipeline", [*MEANS, pc.gather_avg(), pc.broadcast(), RING], ids=repr)


EF = pc.error_feedback()
KEEPS_STATE = (
    *(pc.chain(EF, pc.bucketize(), pc.compress(codec), pc.ring_reduce()) for codec in codec_table.CODECS),
    *(pc.chain(EF, pc.compress(codec), pc.all_to_all_avg()) for codec in codec_table.CODECS),
    *(pc.chain(EF, pc.compress("int8"), reducer) for reducer in codec_table.REDUCERS),
    pc.chain(EF, pc.low_rank(2), pc.bucketize(), pc.compress("int8"), pc.ring_reduce()),
    pc.chain(pc.error_feedback(0.9, mix=0.5, keep=0.2, store="int8"), pc.compress("int4"), pc.all_to_all_avg()),
    pc.chain(pc.low_rank(2), pc.all_gather_avg()),
    pc.chain(counting(), pc.all_reduce()),
    pc.chain(pc.clip_by_value(1.0), EF, pc.compress("int8"), pc.ring_reduce(), pc.clip_by_global_norm(1.0)),
    pc.partition({"a": pc.chain(), "*": pc.chain(EF, pc.compress("sign"), pc.ring_reduce())}),
    pc.piecewise(
        {0: pc.chain(EF, pc.compress("int4"), pc.ring_reduce()), 2: pc.chain(EF, pc.low_rank(1), pc.ring_reduce())}
    ),
    pc.chain(pc.error_feedback(keep=0.9), pc.low_rank(2, update="orthonormal"), pc.all_to_all_avg()),
    pc.chain(pc.momentum(), EF, pc.compress("sign"), pc.all_to_all_avg()),
    pc.chain(EF, pc.compress("int8"), pc.gossip_avg("ring")),
    pc.push_sum("exponential"),
    pc.chain(pc.diloco(1), pc.ring_reduce()),
    pc.chain(pc.streaming_diloco(3, fragments=3), EF, pc.compress("int8"), pc.ring_reduce()),  # c, b and then a
)


SIZES = pytest.mark.parametrize(("numel", "n"), [(1, 2), (8, 2), (1, 3), (7, 3), (7, 8), (40, 8)])


WIRES = pytest.mark.parametrize(
    ("codec", "dtype", "width"),
    [
        (None, torch.float32, 4),
        (None, torch.float64, 8),
        (None, torch.float16, 2),
        (None, torch.float8_e5m2, 1),
        (None, torch.complex64, 8),
        ("bf16", torch.float32, 2),
        ("fp16", torch.float64, 2),
        ("bf16", torch.complex64, 4),
    ],
    ids=str,
)


def simulate_on_ones(reducer: pc.Pipeline, codec: str | None, numel: int, n: int, dtype: torch.dtype) -> pc.Simulation:
    pipeline = reducer if codec is None else pc.chain(pc.compress(codec), reducer)
    return pc.simulate(pipeline, [torch.ones(numel, dtype=dtype)] * n)
