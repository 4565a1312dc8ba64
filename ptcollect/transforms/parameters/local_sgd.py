"""`local_sgd` and `post_local_sgd`: parameters averaged every few steps."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from ptcollect.foundation.leaves.dtypes import select_floating
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.value import whole_number
from ptcollect.stages.comm.context import Context
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.schedule import Schedule
from ptcollect.stages.stage_internals import Sent
from ptcollect.stages.transform import Transform


def local_sgd(every: int) -> LocalSgd:
    r"""Average the parameters every H steps, and train locally in between.

    .. math:: \theta_r \leftarrow \frac{1}{n} \sum_s \theta_s \quad \text{at steps } H, 2H, \dots

    Call the pipeline on the parameters once per step: ``state = sync_params(pipeline, module, state)``. Local steps
    send nothing and leave the parameters unchanged. Integer leaves, such as batch counters, are never averaged. An
    inner `compress` applies its error to the parameters themselves; ``diloco(every, outer=sgd(1.0))`` computes the same
    average but sends parameter differences.

    Args:
        every: H, the number of steps between averages.

    Returns:
        A Transform for parameters; gradient hooks reject it with a `PipelineError`.

    Raises:
        ValueError: `every` is not a positive integer.

    Source: Stich 2018, Local SGD converges fast and communicates little, algorithm 1.

    >>> import torch, ptcollect as pc
    >>> sync = pc.chain(pc.local_sgd(2), pc.ring_reduce())
    >>> once = pc.simulate(sync, [torch.tensor([1.0]), torch.tensor([3.0])])
    >>> once.trees, once.bytes
    ([tensor([1.]), tensor([3.])], [0, 0])
    >>> pc.simulate(sync, once.trees, once.states).trees
    [tensor([2.]), tensor([2.])]
    """
    return LocalSgd(0, whole_number("local_sgd(every)", every))


def post_local_sgd(dense: int, *, every: int) -> LocalSgd:
    """Average the parameters after each of the first `dense` steps, and every H steps from then on.

    With plain or momentum SGD, averaging the parameters at every step is equivalent to averaging the gradients, so
    training starts like DDP and continues as `local_sgd`. Each average covers all ranks; there are no subgroups.

    Args:
        dense: the number of initial steps that are each followed by an average, at least 0.
        every: H, the number of steps between later averages.

    Returns:
        A Transform for parameters.

    Raises:
        ValueError: `dense` or `every` is not an integer, or is out of range.

    Source: Lin et al. 2018, Don't use large mini-batches, use local SGD, section 3.

    >>> import torch, ptcollect as pc
    >>> sync = pc.chain(pc.post_local_sgd(1, every=2), pc.ring_reduce())
    >>> run, sent = pc.simulate(sync, [torch.zeros(2)] * 2), []
    >>> for _ in range(4):
    ...     sent.append(run.messages[0])
    ...     run = pc.simulate(sync, run.trees, run.states)
    >>> sent
    [2, 0, 2, 0]
    """
    return LocalSgd(
        whole_number("post_local_sgd(dense)", dense, least=0), whole_number("post_local_sgd(every=...)", every)
    )


@dataclass(frozen=True, repr=False)
class LocalSgd(Transform):
    """The transform that `local_sgd` and `post_local_sgd` return."""

    name = "local_sgd"
    same_peers = True
    harm_to_shards = "needs whole parameters on every rank"
    works_on = "parameters"
    uses_step = True

    dense: int
    every: int

    def __repr__(self) -> str:
        return f"post_local_sgd({self.dense}, every={self.every})" if self.dense else f"local_sgd({self.every})"

    @cached_property
    def round_schedule(self) -> Schedule:
        return Schedule(self.every, dense=self.dense)

    def sent(self, inner: Pipeline, paths: frozenset[str], context: Context) -> Sent:
        return inner.sent(paths, self._in_rounds(context))

    def _in_rounds(self, context: Context) -> Context:
        # The inner pipeline counts rounds as steps; otherwise a time-varying topology could always pick the same peers.
        return context.replace(step=self.round_schedule.count_rounds(context.step))

    async def update(self, inner: Pipeline, tree: Leaves, state: State, context: Context) -> tuple[Leaves, State]:
        if self.quiet(context.step):
            return tree, state
        averaged, inner_state = await inner.apply(select_floating(tree), state["inner"], self._in_rounds(context))
        return {path: averaged.get(path, leaf) for path, leaf in tree.items()}, {"inner": inner_state}
