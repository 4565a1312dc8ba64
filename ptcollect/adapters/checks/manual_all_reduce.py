"""`ManualAllReduceCheck`: notices a loop that still all-reduces its gradients after `attach`.

It checks once, at an optimizer's second step, whether the loop has all-reduced as many elements as the gradients have.
It misses an all-reduce inside ``optimizer.step()``, unless that step has a closure.
"""

from __future__ import annotations

import time
from itertools import accumulate
from typing import Any

from ptcollect.adapters.model.layout import Claim
from ptcollect.adapters.model.ranks import ranks_of
from ptcollect.adapters.model.wrappers import list_ddps
from ptcollect.adapters.optimizer_steps import select_held
from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.torch_internals import count_collectives, exists
from ptcollect.foundation.torch_internals.flight_recorder import list_all_reduce_sizes
from ptcollect.foundation.torch_internals.models import ddp_has_run, ddp_hooks

_MIN_ELEMENTS = 16  # fewer could be losses and metrics


class ManualAllReduceCheck:
    """Compares the all-reduces of one early step with the size of the gradients."""

    def __init__(self, claim: Claim) -> None:
        self._claim, self._is_done = claim, len(claim.ranks) < 2
        self._starts: dict[int, tuple[int, int, object]] = {}
        self.backward_time: int | None = 0
        self.step_time: int | None = 0
        """The `time.time_ns` of the first gradient, and of the next step's start. The guard sets each that is None."""

    def check_step(self, optimizer: Any, pipeline_steps: object) -> bool:
        """Return whether the pipeline ran and the gradients were all-reduced since the previous step of `optimizer`."""
        params, ranks = self._claim.parameters, self._claim.ranks
        held = [params[name] for name in select_held(optimizer, params) if params[name].grad is not None]
        if self._is_done or not held:
            return False
        if id(optimizer) not in self._starts:
            self._starts[id(optimizer)] = time.time_ns(), count_collectives(ranks), pipeline_steps
            self.backward_time = None
            return False
        self._is_done = True
        since, collectives, earlier_steps = self._starts[id(optimizer)]
        if pipeline_steps == earlier_steps:  # the loop's all-reduce is the only synchronization
            return False
        # SyncBatchNorm all-reduces as many elements as it has parameters, so vectors alone prove nothing.
        if count_collectives(ranks) == collectives or all(param.dim() < 2 for param in held):
            return False
        # The all-reduce may be that of HSDP, or of a DDP whose model has the same size.
        if any(map(is_dtensor, held)) or any(_runs_all_reduce(ddp, ranks) for ddp in list_ddps()):
            return False
        trained = [param for param in params.values() if param.requires_grad]
        totals = [sum(param.numel() for param in each) for each in (held, trained)]
        # Consecutive all-reduces add up to a total, whether they send one flat tensor, buckets or single gradients.
        sizes = list_all_reduce_sizes(ranks, since)
        offsets = [0, *accumulate(size for _, size in sizes)]
        # Those that end before backward or in the step are of weights or updates. A closure's backward is in the step.
        first, last = self.backward_time or since, self.step_time or time.time_ns()
        ends = {offset for offset, (created, _) in zip(offsets[1:], sizes, strict=True) if first <= created <= last}
        return any(offset + total in ends for total in totals if total >= _MIN_ELEMENTS for offset in offsets)


def _runs_all_reduce(ddp: Any, ranks: frozenset[int]) -> bool:
    has_pipeline = any(hasattr(hook, "find_ranks_for") for hook in ddp_hooks(ddp))
    is_running = hasattr(ddp, "reducer") and ddp_has_run(ddp) and ddp.require_forward_param_sync
    return is_running and not has_pipeline and exists(ddp.process_group) and ranks <= ranks_of(ddp.process_group)
