"""Searches the Python heap for objects that the user did not pass to ptcollect, such as a GradScaler."""

from __future__ import annotations

import gc
import sys
import weakref
from typing import Any

import torch


def find_instances(*bases: type) -> list[Any]:
    """Search the heap for instances of `bases`. That is slow, and misses those under ``gc.freeze()``.

    The time grows with the number of subclasses, so pass the most specific classes.
    """
    classes = {id(each): each for base in bases for each in list_classes(base)}
    # `gc.get_objects()` would also hold a tuple that another thread is building, which then raises SystemError.
    return [each for each in gc.get_referrers(*classes.values()) if id(type(each)) in classes]


def has_grad_scaler() -> bool:
    """Return whether this process has an enabled GradScaler."""
    return bool(list_grad_scalers())


def list_grad_scalers() -> list[Any]:
    """Return the enabled GradScalers of this process."""
    return list(filter(_is_enabled, list_instances(torch.amp.GradScaler)))


def list_instances(base: type) -> list[Any]:
    """Return the instances of `base`. The heap is searched only when there may be a new one."""
    references, earlier_counts = _searches.setdefault(base, ([], []))
    # Each instance holds a reference to its class.
    counts = [sys.getrefcount(each) for each in list_classes(base)]
    instances: list[Any] = [reference() for reference in references]
    if counts != earlier_counts or None in instances:
        instances += find_instances(base)  # ``gc.freeze()`` may have hidden the known ones
        instances = list({id(each): each for each in instances if each is not None}.values())
        references[:], earlier_counts[:] = map(weakref.ref, instances), counts
    return instances


def _is_enabled(scaler: Any) -> bool:
    try:
        return bool(scaler.is_enabled())
    except AttributeError:  # a subclass that skips ``__init__``
        return False


def list_classes(base: type) -> list[type]:
    """Return `base` and all its subclasses."""
    classes = [base]
    for each in classes:
        classes += each.__subclasses__()
    return classes


_searches: dict[type, tuple[list[weakref.ref[Any]], list[int]]] = {}
"""The instances that the last search for each class found, and the reference counts of the classes at that time."""
