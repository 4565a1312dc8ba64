"""Small collectives with which adapters exchange flags, counts and node placement between ranks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch.distributed.distributed_c10d import ProcessGroup

from ptcollect.engine.call.control import Control
from ptcollect.engine.distributed.engine import send_control
from ptcollect.engine.distributed.nodes import agree_on_nodes
from ptcollect.engine.distributed.process_groups import members_of
from ptcollect.foundation.options import Group
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import gather_numbers, make_control_comm
from ptcollect.stages.comm.nodes import Nodes


def find_flags(caller: str, flags: Mapping[str, bool], group: Group | None) -> list[str]:
    """Return the `flags` that any rank of `group` has set."""
    return send_control(Control(caller, flags), {"group": group}).flags


def gather_nodes(caller: str, group: ProcessGroup | None) -> Nodes:
    """Determine which ranks of `group` share a node. All ranks of the group must call this."""
    (members,) = members_of(group)

    async def gather(context: Context) -> Nodes:
        return await agree_on_nodes(make_control_comm(context, None, caller), members.global_ranks)

    nodes: Nodes = send_control(Control(caller, exchange=gather), {"group": group}).result
    return nodes


def gather_counts(caller: str, counts: Sequence[int], group: Group | None) -> list[tuple[int, ...]]:
    """All-gather `counts` over `group`. Every rank must pass the same number of counts."""

    async def gather(context: Context) -> list[float]:
        numbers: list[float] = list(counts)
        for axis in context.axes:
            rows = await gather_numbers(numbers, make_control_comm(context, axis, caller))
            numbers = [number for row in rows for number in row]
        return numbers

    numbers = list(map(int, send_control(Control(caller, exchange=gather), {"group": group}).result))
    return [tuple(numbers[start : start + len(counts)]) for start in range(0, len(numbers), len(counts))]
