"""The control messages that adapters send."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ptcollect.foundation.options import Group
from ptcollect.interpreters.runtime.engine import send_control
from ptcollect.interpreters.step.control import Control
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import for_control, gather_numbers


def find_flags(caller: str, flags: Mapping[str, bool], group: Group | None) -> list[str]:
    """Return the `flags` that any rank of `group` has set."""
    return send_control(Control(caller, flags), {"group": group}).flags


def gather_counts(caller: str, counts: Sequence[int], group: Group | None) -> list[tuple[int, ...]]:
    """Return the `counts` of all ranks of `group`, which have equally many."""

    async def gather(context: Context) -> list[float]:
        numbers: list[float] = list(counts)
        for axis in context.axes:
            rows = await gather_numbers(numbers, for_control(context, axis, caller))
            numbers = [number for row in rows for number in row]
        return numbers

    numbers = list(map(int, send_control(Control(caller, exchange=gather), {"group": group}).result))
    return [tuple(numbers[start : start + len(counts)]) for start in range(0, len(numbers), len(counts))]
