"""How many steps a way of training takes to the same loss, beside the mean of gradients at every step.

Measured by the loss_curves benchmark: a language model of a million parameters on 4 ranks, until the loss that DDP has
after 400 steps. Other tasks differ, and longer runs bear rarer rounds: this ranks, and does not promise.
"""

from __future__ import annotations

import itertools
import math

from ptcollect.stages.pipeline import Pipeline

MAX_PARAMETERS, MAX_RANKS = 10**7, 16
"""How far from the measured task its convergence is assumed to hold."""

ROUNDS = {1: 1.0, 10: 1.38, 20: 1.54, 100: 2.4}
"""Steps from one round to the next -> steps to the loss, in those of DDP."""
ALONE = math.log(3.12, 4)
"""Of n ranks' data one rank alone sees a part, and takes n to this power as many steps."""
RARE = 500
"""Steps from one round to the next at which ranks come no sooner than one alone; seen in an earlier task like this."""

CODECS = {"bf16()": 1.0, "fp16()": 1.0, "sqrt8()": 1.0}
"""What a stage loses -> steps to the loss, in those without it; assumed for these, and not measured."""
CODECS_IN_ROUNDS = {**CODECS, "int8()": 1.0}
"""The same for pseudo-gradients. `recipes.diloco` is assumed to converge like the measured int8 with error feedback."""
OWED = {**CODECS, "int8()": 1.0, "all but rank 4": 1.52}
"""The same where error feedback sends it later."""
OWED_IN_ROUNDS = {**OWED, 'topk(0.0625, chunk=4096, values="int2")': 1.19}
"""The same where ranks meet once in several steps; that of topk was measured with rounds of 10."""


def alone(ranks: int) -> float:
    """For one rank without the others."""
    return float(ranks**ALONE)


def steps_to_loss(pipeline: Pipeline, every: int, ranks: int) -> float | None:
    """For ranks that call `pipeline`, which meets once in so many steps; None: nobody has measured what it does.

    Between what was measured by a straight line over the logarithm.

    >>> import ptcollect as pc
    >>> int8 = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.ring_reduce())
    >>> [round(steps_to_loss(int8, every, 4), 2) for every in (1, 20, 1000)]
    [1.0, 1.54, 3.12]
    """
    stages = list(pipeline.all_stages())
    known = CODECS if every == 1 else CODECS_IN_ROUNDS
    if any(stage.name == "error_feedback" for stage in stages):
        known = OWED if every == 1 else OWED_IN_ROUNDS
    lost = [stage.loses for stage in stages if stage.loses]
    if pipeline.in_fragments or not pipeline.consensus or not known.keys() >= {*lost}:
        return None
    price = math.prod(known[each] for each in lost)
    points = [*ROUNDS.items(), (RARE, max(alone(ranks), *ROUNDS.values()))]
    for (fewer, less), (more, most) in itertools.pairwise(points):
        if every <= more:
            return price * (less + (most - less) * math.log(every / fewer) / math.log(more / fewer))
    return price * points[-1][1]
