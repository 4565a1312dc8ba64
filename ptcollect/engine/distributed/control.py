"""Small collectives with which adapters exchange flags, counts and node placement between ranks."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping, Sequence

from torch.distributed.distributed_c10d import PrefixStore, ProcessGroup

from ptcollect.engine.call.control import Control
from ptcollect.engine.distributed.engine import open_gate, send_control
from ptcollect.engine.distributed.gate import Gate, Progress
from ptcollect.engine.distributed.nodes import agree_on_nodes
from ptcollect.engine.distributed.process_groups import BareGloo, members_of
from ptcollect.foundation.options import Group
from ptcollect.foundation.torch_internals.groups import reconnect_store
from ptcollect.stages.comm.context import Axis, Context
from ptcollect.stages.comm.control import gather_numbers, make_control_comm
from ptcollect.stages.comm.nodes import Nodes


def find_flags(caller: str, flags: Mapping[str, bool], group: Group | None) -> list[str]:
    """Return the `flags` that any rank of `group` has set."""
    return send_control(Control(caller, flags), {"group": group}).flags


def create_gate(
    group: Group | None, replica_groups: Sequence[Group], read_progress: Callable[[], Progress | None]
) -> Gate | None:
    """Create a `Gate` (a barrier in the store) for the ranks of `group` and all ranks of their model replicas.

    All of these ranks must call this. Returns None if there is only one replica, or if the ranks share no store.
    """
    dims = members_of(group)
    if all(members.size == 1 for members in dims) or isinstance(dims[0], BareGloo):
        return None
    tokens = [own := secrets.randbits(52)]  # a control message holds float64
    for each in (*replica_groups, group):
        tokens = sorted({token for row in gather_counts("attach", tokens, each) for token in row})
    store = dims[0].store if len(dims) == 1 and not replica_groups else members_of(None)[0].store
    place = Axis(tokens.index(own), len(tokens))
    return open_gate(group, PrefixStore(f"ptcollect/gate/{tokens[0]}", reconnect_store(store)), place, read_progress)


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
