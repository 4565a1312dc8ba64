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
    """Return the enabled GradScalers of this process. The heap is searched only when there may be a new one."""
    # Each instance holds a reference to its class.
    counts = [sys.getrefcount(each) for each in list_classes(torch.amp.GradScaler)]
    scalers: list[Any] = [reference() for reference in _scalers]
    if counts != _reference_counts or None in scalers:
        scalers += find_instances(torch.amp.GradScaler)  # ``gc.freeze()`` may have hidden the known ones
        scalers = list({id(each): each for each in scalers if each is not None}.values())
        _scalers[:], _reference_counts[:] = map(weakref.ref, scalers), counts
    return [scaler for scaler in scalers if _is_enabled(scaler)]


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


_scalers: list[weakref.ref[Any]] = []
_reference_counts: list[int] = []
