"""The synchronization methods that `loss_curves` compares, and the learning rates tried for each."""

from __future__ import annotations

from dataclasses import dataclass

import ptcollect as pc


@dataclass(frozen=True)
class Contender:
    """One training configuration for four ranks: its pipeline, learning rates and gradient accumulation."""

    sync: pc.Pipeline | None = None
    """The pipeline; None averages the gradients at every step, as DDP does."""
    rates: tuple[float, ...] = (2e-3, 4e-3)
    """The learning rates to try; the best result is reported."""
    accumulate: int = 1
    """The number of backward passes per synchronization."""
    alone: bool = False
    """One rank with a quarter of the data, and no network."""
    signs: bool = False
    """Parameters move by the sign of the gradient, not by Adam."""


BUCKETS, OUTER = pc.bucketize(), pc.nesterov(0.7, momentum=0.5)
INT8 = (pc.error_feedback(), BUCKETS, pc.compress("int8"), pc.ring_reduce())
SPARSE = (
    pc.error_feedback(),
    BUCKETS,
    pc.compress(pc.codecs.topk(1 / 16, chunk=4096, values="int2")),
    pc.all_gather_avg(),
)
CONTENDERS = {
    "DDP": Contender(),
    "one rank alone": Contender(rates=(1e-3, 2e-3), alone=True),
    "DiLoCo 20, int8": Contender(pc.chain(pc.diloco(20, outer=OUTER), *INT8)),
    "streaming DiLoCo 20, int8": Contender(
        pc.chain(pc.streaming_diloco(20, fragments=2, delay=8, alpha=0.5, outer=OUTER), *INT8)
    ),
    "DDP, accumulated 8 times": Contender(rates=(4e-3, 8e-3), accumulate=8),
    "DiLoCo 10, int8": Contender(pc.chain(pc.diloco(10, outer=OUTER), *INT8)),
    "SparseLoCo 10": Contender(pc.chain(pc.diloco(10, outer=pc.sgd(1.0)), *SPARSE)),
    "DDP, accumulated 4 times": Contender(rates=(4e-3, 8e-3), accumulate=4),
    "int8 at every step": Contender(pc.chain(*INT8)),
    "DiLoCo 100, int8": Contender(pc.chain(pc.diloco(100, outer=OUTER), *INT8)),
    "streaming SparseLoCo 10": Contender(
        pc.chain(pc.streaming_diloco(10, fragments=2, delay=4, alpha=0.5, outer=pc.sgd(1.0)), *SPARSE)
    ),
    "streaming DiLoCo 10, int8": Contender(
        pc.chain(pc.streaming_diloco(10, fragments=1, delay=4, alpha=0.5, outer=OUTER), *INT8)
    ),
    "PowerSGD 4": Contender(pc.recipes.power_sgd(4)),
    "DeMo": Contender(pc.recipes.demo(), rates=(5e-4, 1e-3), signs=True),
}
