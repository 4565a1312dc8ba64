"""Estimates the steps that a pipeline needs to reach a target loss, relative to averaging gradients at every step.

Measured by the loss_curves benchmark: a language model of a million parameters on 4 ranks, until the loss that DDP has
after 400 steps. Other tasks differ, and longer runs tolerate less frequent synchronization, so the estimate is only
good for ranking pipelines.
"""

from __future__ import annotations

import itertools
import math

from ptcollect.stages.pipeline import Pipeline

MAX_PARAMETERS, MAX_RANKS = 10**7, 16
"""The largest model and world size for which the measured convergence is assumed to hold."""

ROUNDS = {1: 1.0, 10: 1.38, 20: 1.54, 100: 2.4}
"""Synchronization interval in steps -> steps to the target loss, relative to DDP."""
ALONE = math.log(3.12, 4)
"""A single rank sees only part of the data of n ranks, and needs ``n ** ALONE`` times as many steps."""
RARE = 500
"""The synchronization interval at which several ranks converge no faster than one; seen in an earlier, similar task."""

CODECS = {"bf16()": 1.0, "fp16()": 1.0, "sqrt8()": 1.0}
"""A stage's `loses` -> steps to the target loss, relative to no compression. These are assumed, not measured."""
CODECS_IN_ROUNDS = {**CODECS, "int8()": 1.0}
"""The same for pseudo-gradients. `recipes.diloco` is assumed to converge like the measured int8 with error feedback."""
OWED = {**CODECS, "int8()": 1.0, "all but rank 4": 1.52}
"""The same factors with error feedback."""
OWED_IN_ROUNDS = {**OWED, 'topk(0.0625, chunk=4096, values="int2")': 1.19}
"""The same factors with error feedback and local steps. That of topk was measured with an interval of 10 steps."""

DILOCO = "recipes.diloco(20)"
FROM_SCRATCH = (DILOCO, "recipes.sparse_loco(10)")
FINE_TUNING = 'chain(diloco(4, outer=sgd()), error_feedback(), bucketize(), compress("int4"), average())'
LOCAL_ALLOWANCE = 2.0
ALLOWANCES = {"sqrt5": 1.01, "sqrt4": 1.05, FINE_TUNING: LOCAL_ALLOWANCE, "recipes.sparse_loco(10)": 3.0}
"""The steps that the advice allows for, relative to DDP: the worst measured cases, rounded up. In recipes.json, DiLoCo
reaches DDP's loss after about 1.9 times the steps and SparseLoCo after 2.7, interpolated in their logarithm."""


def estimate_single_rank_steps(ranks: int) -> float:
    """Return the steps that a single rank needs to reach the target loss, relative to DDP on `ranks` ranks."""
    return float(ranks**ALONE)


def steps_to_loss(pipeline: Pipeline, every: int, ranks: int) -> float | None:
    """Return the steps that `pipeline` needs to reach the target loss, relative to DDP, or None if not measured.

    The ranks synchronize once in `every` steps. Measurements are interpolated linearly in the logarithm of `every`.

    >>> import ptcollect as pc
    >>> int8 = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.ring_reduce())
    >>> [round(steps_to_loss(int8, every, 4), 2) for every in (1, 20, 1000)]
    [1.0, 1.54, 3.12]
    """
    stages = list(pipeline.all_stages())
    factors = CODECS if every == 1 else CODECS_IN_ROUNDS
    if any(stage.name == "error_feedback" for stage in stages):
        factors = OWED if every == 1 else OWED_IN_ROUNDS
    lost = [stage.loses for stage in stages if stage.loses]
    if pipeline.in_fragments or not pipeline.consensus or not factors.keys() >= {*lost}:
        return None
    codec_factor = math.prod(factors[each] for each in lost)
    points = [*ROUNDS.items(), (RARE, max(estimate_single_rank_steps(ranks), *ROUNDS.values()))]
    for (low, low_steps), (high, high_steps) in itertools.pairwise(points):
        if every <= high:
            return codec_factor * (low_steps + (high_steps - low_steps) * math.log(every / low) / math.log(high / low))
    return codec_factor * points[-1][1]
