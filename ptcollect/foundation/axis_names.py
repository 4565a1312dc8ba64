"""The values of ``axis=``: the name of a mesh dim, or a tuple of names, which is called a *joint axis*.

The ranks of a joint axis are numbered as in JAX: row by row, with the first name outermost. They communicate as one
flat group. Checks and control messages still go along each dim, so a `Sent` lists dims and no joint axes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, TypeAlias

AxisName: TypeAlias = str | tuple[str, ...] | None
"""None stands for the only dim of a group."""


def read_axis(caller: str, axis: Any) -> AxisName:
    """Return the option `axis` of `caller` as a name, a tuple of several names, or None.

    Raises:
        TypeError: it is none of these.
        ValueError: it is an empty tuple, or names a dim twice.
    """
    if axis is None or isinstance(axis, str):
        return axis
    if not isinstance(axis, Sequence) or not all(isinstance(name, str) for name in axis):
        fix = "; to work along another dim of a tensor, call movedim before and after" if type(axis) is int else ""
        raise TypeError(
            f'{caller}(axis=...): expected the name of a mesh dim, such as "data", or a tuple of names, got '
            f"{axis!r}{fix}"
        )
    names = tuple(axis)
    if not names or len(set(names)) < len(names):
        raise ValueError(f"{caller}(axis=...): expected one or more different names of mesh dims, got {names!r}")
    return names if len(names) > 1 else names[0]


def list_dims(axis: AxisName) -> tuple[str | None, ...]:
    """Return the mesh dims that `axis` spans."""
    return axis if isinstance(axis, tuple) else (axis,)


def collect_dims(axes: Iterable[AxisName]) -> frozenset[str | None]:
    """Return the mesh dims that any of `axes` spans."""
    return frozenset(dim for axis in axes for dim in list_dims(axis))
