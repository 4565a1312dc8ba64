"""Finds the members of a round whose update is abnormally large, before it is averaged."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median_low
from typing import NamedTuple

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import STEP
from ptcollect.engine.call.control import Control
from ptcollect.engine.distributed.engine import send_control
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.dtypes import flat_values
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Peers
from ptcollect.reducers.factory import Reducer
from ptcollect.reducers.trimmed_mean import median_avg, trimmed_mean
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import gather_numbers, make_control_comm
from ptcollect.stages.pipeline import Pipeline

_TYPICAL = 2.0  # an update of up to so many times its peers' becomes the member's baseline


class Report(NamedTuple):
    """The statistics of its update that a member sends to its peers before a round."""

    member: float
    """A random whole number that identifies the member across restarts."""
    time: float
    limit: float
    """The member's `outlier_factor`."""
    norm: float
    """L2 norm of its pseudo-gradient."""
    steps: float
    """Local steps in its pseudo-gradient."""
    baseline_norm: float = 0.0
    """`norm` of its last typical update."""
    baseline_steps: float = 0.0
    has_edits: float = 0.0
    """Nonzero if it has edited parameters, which `norm` leaves out."""

    def compare(self, norm: float, steps: float) -> float:
        """Return the ratio of this update's norm to the `norm` of a reference update of `steps` local steps.

        If this update covers more local steps, the ratio is scaled down in proportion.
        """
        if not norm:
            return math.inf
        step_ratio = self.steps / max(steps, 1.0)
        return self.norm / norm / max(1.0, step_ratio)


def is_outlier(reports: Sequence[Report], index: int) -> bool:
    """Return whether the parameter update of member `index` is abnormally large.

    Its norm must exceed both the peers' norms and the member's own last typical norm by the outlier factor. The second
    condition protects a healthy member when its peers' updates are tiny, as during a learning rate warmup.
    """
    own = reports[index]
    ratio_to_peers = _compare_to_peers(reports, index)
    ratio_to_baseline = own.compare(own.baseline_norm, own.baseline_steps)
    return min(ratio_to_peers, ratio_to_baseline) > own.limit


def is_typical(reports: Sequence[Report], index: int) -> bool:
    """Return whether the update norm of member `index` is nonzero and not much larger than its peers' norms.

    Only such a norm becomes the member's baseline for outlier detection. Otherwise the baseline would grow along with a
    slowly diverging member.
    """
    return reports[index].norm > 0 and _compare_to_peers(reports, index) <= _TYPICAL


def _compare_to_peers(reports: Sequence[Report], index: int) -> float:
    moved = [peer for i, peer in enumerate(reports) if i != index and peer.norm > 0]
    if not moved:
        return 0.0
    return median_low([reports[index].compare(peer.norm, peer.steps) for peer in moved])


def sum_squared_update(params: Leaves, anchor: Mapping[str, Tensor]) -> float:
    """Return the squared distance from the global parameters; in float64, since diverged weights overflow float32."""
    total = 0.0
    for name, start in anchor.items():
        now = local(params[name])
        update = flat_values([now.to(start.dtype) - start.to(now.dtype)])
        total += float(sum(block.double().square().sum() for block in torch.split(update, STEP)))
    return total


def exchange_reports(own: Report, peers: Peers) -> list[Report]:
    """Return the reports of all `peers`, in rank order."""

    async def gather(context: Context) -> list[tuple[float, ...]]:
        return await gather_numbers(own, make_control_comm(context, None, "exchange_reports"))

    reply = send_control(Control("exchange_reports()", exchange=gather), {"group": peers})
    return [Report(*row) for row in reply.result]


def limit_trimming(pipeline: Pipeline, members: int) -> Pipeline:
    """Return `pipeline` with the median in place of any `trimmed_mean` that would trim all `members`."""
    if isinstance(pipeline, Reducer) and pipeline.factory is trimmed_mean:
        return median_avg() if members <= 2 * dict(pipeline.options)["f"] else pipeline
    children = tuple(limit_trimming(child, members) for child in pipeline.children())
    return pipeline if children == pipeline.children() else pipeline.with_children(children)
