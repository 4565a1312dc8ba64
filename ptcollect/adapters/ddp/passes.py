"""`PassTracker`: assigns the buckets that DDP delivers to backward passes, and ends each pass with backward."""

from __future__ import annotations

from torch.distributed import GradBucket  # type: ignore[attr-defined]  # public, but not in its __all__

from ptcollect.adapters.ddp.backward_pass import BackwardPass
from ptcollect.adapters.ddp.binding import Binding
from ptcollect.adapters.ddp.finalization import defer_to_finalization
from ptcollect.adapters.ddp.waited_pass import WaitedBucket, WaitedPass
from ptcollect.adapters.handle import GradientHandle
from ptcollect.engine.call.caller import Caller
from ptcollect.engine.call.metrics import record_unknown_wait
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals import at_end_of_backward, graph_task, in_autograd_node
from ptcollect.foundation.torch_internals.models import ddp_finalizes_manually, ddp_hooks


class PassTracker:
    """The backward passes of one communication hook that expect further buckets, one for each binding."""

    def __init__(self) -> None:
        self.unfinished: list[BackwardPass] = []

    def find_pass(self, bucket: GradBucket, *, has_module: bool) -> BackwardPass | None:
        """Return the unfinished backward pass to which `bucket` belongs, if there is one."""
        param = bucket.parameters()[0]
        for backward in list(self.unfinished):
            name = (backward.binding.names or {}).get(param)
            is_repeated = name in backward.buckets  # so a new backward has begun
            if backward.arrivals.broke_off or is_repeated:
                backward.arrivals.abort(PipelineError("the previous backward pass was interrupted before it finished"))
                self.unfinished.remove(backward)
            elif name is not None or has_module:
                return backward
        return None

    def begin_pass(
        self, hook: GradientHandle, binding: Binding, bucket: GradBucket, gradients: Leaves, caller: Caller
    ) -> BackwardPass:
        """Return a new backward pass, whose first bucket is `bucket`."""
        kind = BackwardPass
        may_be_wrapped = not any(hook in ddp_hooks(ddp) for ddp in binding.ddps)
        if may_be_wrapped:
            kind = WaitedBucket if binding.names is None else WaitedPass
            record_unknown_wait(hook._meter)  # the wrapper may wait for a future at any time
        backward = kind(hook, binding, binding.make_arrivals(bucket, gradients), caller)
        self.unfinished.append(backward)
        for ddp in binding.ddps:
            if ddp_finalizes_manually(ddp) and graph_task() != -1:
                defer_to_finalization(ddp, backward, self._report_outcome)
        return backward

    def finish_pass(self, backward: BackwardPass) -> None:
        """Let `backward` go on without further buckets. Whatever DDP delivers next belongs to another pass."""
        if backward in self.unfinished:
            self.unfinished.remove(backward)
        backward.finish()

    def finish_backward(self, backward: BackwardPass) -> None:
        """Write the postponed results of a backward pass to DDP's buckets, and schedule the reporting of errors.

        This runs at the end of backward, before DDP waits for the buckets' futures. It also runs at the end of the
        nested backward of each reentrant activation checkpoint.
        """
        is_outermost = not in_autograd_node()
        if is_outermost and backward in self.unfinished and backward.continues_later:
            return
        if not backward.is_timed and (is_outermost or backward.complete):
            backward.time_end_of_backward()
        if is_outermost:
            self.finish_pass(backward)
        backward.run_postponed()
        if not backward.awaits_finalization:
            at_end_of_backward(lambda: self._report_outcome(backward))

    def _report_outcome(self, backward: BackwardPass) -> None:
        if in_autograd_node() and not backward.complete and backward in self.unfinished:
            return  # the outer backward continues
        backward.raise_failure()
        backward.track_gradients()
        backward.binding.drift.report(backward.caller.probe)
