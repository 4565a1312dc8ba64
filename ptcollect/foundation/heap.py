"""Searches the Python heap for objects that the user did not pass to ptcollect, such as a GradScaler."""

from __future__ import annotations

import gc
import inspect
import sys
import traceback
import weakref
from typing import Any

_LARGEST_CONTAINER = 1 << 16  # a larger one is a data set, whose traversal would take long and copy its shared pages
_OWN_REFERENCES = 3  # the frame, a variable, and the argument of getrefcount


def find_instances(*bases: type, at_least: int = 0) -> list[Any]:
    """Search the heap for instances of `bases`. That is slow.

    The time grows with the number of subclasses, so pass the most specific classes. The collector does not list what
    ``gc.freeze()`` has frozen. If it lists fewer than `at_least` instances, a much slower traversal finds those too.
    """
    classes = {id(each): each for base in bases for each in list_classes(base)}
    # `gc.get_objects()` would also hold a tuple that another thread is building, which then raises SystemError.
    found = {id(each): each for each in gc.get_referrers(*classes.values())}
    if sum(id(type(each)) in classes for each in found.values()) < at_least and gc.get_freeze_count():
        found |= _find_reachable([sys.modules, *_list_locals()])
    return [each for each in found.values() if id(type(each)) in classes]


def _list_locals() -> list[Any]:
    values: list[Any] = []
    for frame, _ in (each for top in sys._current_frames().values() for each in traceback.walk_stack(top)):
        # The search's own variables would form a cycle, which keeps the caller's tensors until the next collection.
        if frame.f_globals is globals():
            continue
        names = frame.f_locals
        values += names.values()
        # Before Python 3.13, a function's frame keeps this copy, and with it the variables that it later deletes.
        is_copy = type(names) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED
        if is_copy and sys.getrefcount(names) <= _OWN_REFERENCES:  # the function may hold the result of `locals()`
            names.clear()
    return values


def _find_reachable(level: list[Any]) -> dict[int, Any]:
    """Return the containers that `level` refers to, directly or through others, by id."""
    found: dict[int, Any] = {}
    while level:
        new = {id(each): each for each in filter(gc.is_tracked, level) if id(each) not in found}
        found |= new
        level = gc.get_referents(*[each for each in new.values() if not _is_data_set(each)])
    return found


def _is_data_set(container: Any) -> bool:
    return type(container) in (list, tuple, dict, set) and len(container) > _LARGEST_CONTAINER


def list_instances(base: type, *, at_least: int = 0) -> list[Any]:
    """Return the instances of `base`. The heap is searched only when there may be a new one."""
    references, earlier_counts = _searches.setdefault(base, ([], []))
    # Each instance holds a reference to its class.
    counts = [sys.getrefcount(each) for each in list_classes(base)]
    instances: list[Any] = [reference() for reference in references]
    if counts != earlier_counts or None in instances:
        known = [each for each in instances if each is not None]  # ``gc.freeze()`` may have hidden them since
        found = find_instances(base, at_least=at_least if len(known) < at_least else 0)
        instances = list({id(each): each for each in (*known, *found)}.values())
        references[:], earlier_counts[:] = map(weakref.ref, instances), counts
    return instances


def list_classes(base: type) -> list[type]:
    """Return `base` and all its subclasses."""
    classes = [base]
    for each in classes:
        classes += each.__subclasses__()
    return classes


_searches: dict[type, tuple[list[weakref.ref[Any]], list[int]]] = {}
"""The instances that the last search for each class found, and the reference counts of the classes at that time."""
