"""The digest with which ranks compare the leaves of a message, where custom code may have chosen them.

The consistency check sees only the input of a call. A custom transform can pass on other leaves, and a custom reducer
can send any size. Their requests therefore have an `About.layout`, which makes the interpreter compare both ends.
"""

from __future__ import annotations

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.value import fingerprint

UNEQUAL_LAYOUTS = (
    "has other paths, shapes or dtypes; a custom transform must pass the same ones to reduce and to "
    "context.all_reduce on all ranks, so exchange the lengths first, and pad to the longest"
)
"""The end of an error message, after the name of a peer."""


def digest_layout(leaves: Leaves) -> int:
    """Return a positive 63-bit hash of the paths, shapes and dtypes of `leaves`."""
    text = repr([(path, tuple(leaf.shape), leaf.dtype) for path, leaf in leaves.items()])
    return int.from_bytes(fingerprint(text)[:8], "little") >> 1 | 1
