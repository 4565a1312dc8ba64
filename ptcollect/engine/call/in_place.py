"""Updates error-feedback residuals in place, deferring the writes until the step is known to be finite.

The module also decides which pipelines allow this; see `stages/comm/residual.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.residual import ResidualReuse
from ptcollect.stages.pipeline import Pipeline


def can_defer_results(pipeline: Pipeline) -> bool:
    """Return whether writing the reducer's results may be deferred, because no stage of `pipeline` reads them."""
    return (
        pipeline.consensus
        and all(stage.engine_hints.defers_writes for stage in pipeline.all_stages())
        and all(len(each.sequence()) == 1 for each in pipeline.walk())
    )


def can_commit_after(sender: Pipeline, rest: Sequence[Pipeline], context: Context) -> bool:
    """Return whether residuals may be updated in place right after `sender`.

    That requires that no stage of `sender` reads its results, and that no later stage can fail or skip the step.
    """
    return (
        context.nonfinite is not None
        and context.call.custom.unguarded is None
        and len(context.axes) == 1
        and can_defer_results(sender)
        and all(stage.engine_hints.never_fails for stage in rest)
    )


@dataclass(frozen=True, repr=False)
class Committing(Pipeline):
    """Runs `inner` with its in-place residual updates deferred, and commits them only if the whole result is finite."""

    inner: Pipeline
    reuse: ResidualReuse

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        try:
            result = await self.inner.apply(tree, state, context.replace(reuse=self.reuse))
            if context.nonfinite is not None and not context.nonfinite.found():
                self.reuse.commit()
            return result
        finally:
            self.reuse.deferred.clear()
