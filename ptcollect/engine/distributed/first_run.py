"""The line that the ``ptcollect`` logger gives when a pipeline first runs.

`rounds` and calls on `Peers` do not log it.
"""

from __future__ import annotations

import logging
import math

import torch

from ptcollect.engine.call.caller import Caller
from ptcollect.engine.distributed.group_set import GroupSet
from ptcollect.engine.distributed.streams import find_first_device
from ptcollect.kernels.dispatch import has_kernels
from ptcollect.kernels.self_check import failures, verdicts
from ptcollect.stages.comm.context import position
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.compress import list_codecs

logger = logging.getLogger("ptcollect")

_MAX_LINES = 16  # for each group; a loop may build another pipeline at every step


def log_first_run(caller: Caller, groups: GroupSet, tree: object) -> None:
    """Log how the user's pipeline has just run on `tree`, unless that has been done."""
    adapter, pipeline = caller.name, caller.pipeline
    if pipeline is None or not groups.dims or not logger.isEnabledFor(logging.INFO):
        return
    if (adapter, pipeline.as_typed) in groups.logged or len(groups.logged) >= _MAX_LINES:
        return
    ranks, nodes = position(groups.endpoint.axes)[1], groups.endpoint.nodes
    if ranks > 1 and not nodes:  # the ranks have yet to connect, or are `Peers`, which are new in every round
        return
    groups.logged.add((adapter, pipeline.as_typed))
    device = find_first_device(tree)
    transports = {
        group.members.backend(device) if (axis, device.type) in groups.endpoint.streamed else group.host.name
        for axis, group in list(groups.private.items())
        if axis in groups.dims
    }
    variables = sorted({each.divided_by for each in nodes.values() if each.divided_by})
    logger.info(
        "%s is running: adapter=%s, ranks=%d, nodes=%d, transport=%s, kernels=%s%s",
        pipeline.as_typed,
        adapter,
        ranks,
        math.prod(len(each.ranks) for axis, each in nodes.items() if axis in groups.dims),
        " and ".join(sorted(transports)) or "none",
        _describe_kernels(pipeline, device) if ranks > 1 else "none",
        "".join(f"; {variable} divides a host into several nodes" for variable in variables),
    )


def _describe_kernels(pipeline: Pipeline, device: torch.device) -> str:
    if not (codecs := list_codecs(pipeline)):
        return "none"
    if not (has_kernels(device) and any(codec.fused_format for codec in codecs)):
        return "eager"
    if device.type == "cpu":
        return "C"
    return "Triton" if verdicts and not failures else "eager"
