"""Shell patterns over the paths of leaves."""

from __future__ import annotations

import functools
from fnmatch import fnmatchcase


@functools.lru_cache(maxsize=1 << 16)  # called for every leaf at every step
def matches_pattern(path: str, pattern: str) -> bool:
    """Return whether `path` matches `pattern`, whose brackets are character classes or else stand for themselves.

    >>> [matches_pattern(path, "h[01].*") for path in ("h0.w", "h[01].w", "h2.w")]
    [True, True, False]
    """
    return fnmatchcase(path, pattern) or ("[" in pattern and fnmatchcase(path, pattern.replace("[", "[[]")))
