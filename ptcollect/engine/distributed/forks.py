"""Handlers for forked children, registered at first use so that importing the package installs nothing."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable


@functools.cache
def call_in_forked_child(handler: Callable[[], None]) -> None:
    """Call `handler` in every process that is forked from now on. Python cannot unregister it."""
    if hasattr(os, "register_at_fork"):  # not on Windows
        os.register_at_fork(after_in_child=handler)
