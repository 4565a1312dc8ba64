"""Python numbers as leaves. Inside a pipeline they are 0-dim CPU tensors, which every backend can send."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from numbers import Integral
from typing import Any

import torch

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals.func import list_batch_levels


def convert_integers(pipeline: Any, numbers: Mapping[str, Any], ranks: int = 1) -> Leaves:
    """Return int64 or bool tensors for the Python ints and bools in `numbers` that stay integers when reduced.

    A sum or a maximum stays an integer, but a mean does not. Other numbers are omitted, and are sent as float64.

    Raises:
        ValueError: an int, or its sum over `ranks` ranks, may not fit in int64.
    """
    leaves = {}
    for path, number in numbers.items():
        results = {reducer.result for reducer in find_reducers(pipeline, path) if not reducer.selects}
        dtype = torch.bool if isinstance(number, bool) and not results else torch.int64
        if not isinstance(number, Integral) or not results <= {"sum"}:
            continue
        limit = torch.iinfo(torch.int64).max // (ranks if results else 1)
        if abs(int(number)) > limit:
            raise ValueError(
                f"leaf {path!r}: expected an int of magnitude at most {limit}, so that the result fits in int64, "
                f"got {number}; pass a smaller one, or a float if it need not be exact"
            )
        leaves[path] = torch.tensor(int(number), dtype=dtype, device="cpu")
    return leaves


def restore_numbers(results: Leaves, numbers: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the results at the paths of `numbers` back to Python numbers, unless they are stacked or batched."""
    scalars = [path for path in numbers if results[path].ndim == 0 and not list_batch_levels(results[path])]
    return {**results, **{path: results[path].item() for path in scalars}}


def find_reducers(pipeline: Any, path: str) -> Iterator[Any]:
    """Yield the reducers that the leaf at `path` passes through."""
    return (part for part in follow_leaf(pipeline, path) if part.sends)


def follow_leaf(pipeline: Any, path: str) -> Iterator[Any]:
    """Yield `pipeline`, and the nested pipelines that the leaf at `path` passes through."""
    children = pipeline.children()
    if pipeline.routes_by_path:
        parts = pipeline.split_paths([path], allows_unmatched=True)
        children = [child for child, part in zip(children, parts, strict=True) if part]
    yield pipeline
    for child in children:
        yield from follow_leaf(child, path)
