"""Holds the result of a stage to the paths, shapes, dtypes and strides of its input."""

from __future__ import annotations

from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtypes import match_strides
from ptcollect.foundation.leaves.tree import Leaves


def conform_to_input(stage: str, before: Leaves, after: Leaves) -> Leaves:
    """Check that a stage's output `after` matches its input `before`, and return it with the input's strides.

    Raises:
        PipelineError: `stage` has changed the set of leaves, a shape or a dtype.
    """
    for path in {**before, **after}:
        old, new = before.get(path), after.get(path)
        if old is None or new is None or old.shape != new.shape or old.dtype != new.dtype:
            raise PipelineError(
                f"{stage} must preserve the paths, shapes and dtypes of its input: leaf {path!r} went in as "
                f"{_describe_leaf(old)}, came out as {_describe_leaf(new)}"
            )
    return {path: match_strides(leaf, before[path]) for path, leaf in after.items()}


def _describe_leaf(leaf: Tensor | None) -> str:
    return "nothing" if leaf is None else f"{tuple(leaf.shape)} {leaf.dtype}"
