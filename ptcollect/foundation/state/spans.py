"""Compact storage of error-feedback residuals that are zero outside a few element ranges (checkpoint format 5).

In a two-level reduction, a rank compresses only its share of each bucket, so only those elements have a residual. In
memory they are stored as `Spans`, which users never see. A checkpoint has one key per range, such as
``"fc.weight [elements 1024:2048 of shape 4096x1024]"``, which is enough to rebuild the full tensor.

That applies under DDP on several nodes, except with float16 parameters, `shard`, `low_rank`, custom stages or an option
of `error_feedback`.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.state.layout import State

KEY = re.compile(r"(.*) \[elements (\d+):\d+ of shape ([\dx]*)\]")


@dataclass(frozen=True, eq=False)
class Spans:
    """A residual of this shape, dtype and device, of which only `ranges` are stored."""

    shape: torch.Size
    dtype: torch.dtype
    device: torch.device
    ranges: tuple[tuple[int, Tensor], ...] = ()
    """The row-major position and the flat values of each, in ascending order."""

    def expand(self) -> Tensor:
        """Return the whole residual."""
        whole = torch.zeros(self.shape, dtype=self.dtype, device=self.device)
        for start, values in self.ranges:
            whole.view(-1)[start : start + len(values)].add_(values)
        return whole

    def to(self, device: torch.device) -> Spans:
        """Return this residual moved to `device`."""
        return replace(self, device=device, ranges=tuple((start, values.to(device)) for start, values in self.ranges))


def expand_residual(residual: Tensor | Spans) -> Tensor:
    """Return `residual` as a tensor."""
    return residual.expand() if isinstance(residual, Spans) else residual


def list_tensors(residual: Tensor | Spans) -> list[Tensor]:
    """Return the tensors in which `residual` is stored."""
    return [values for _, values in residual.ranges] if isinstance(residual, Spans) else [residual]


def has_spans(state: State, stages: Collection[str]) -> bool:
    """Return whether any residual of `stages` in a rank state is held as `Spans`."""
    return any(Spans in map(type, state[stage]["residual"].values()) for stage in stages)


def map_residuals(state: State, stages: Collection[str], change: Callable[[State], State]) -> State:
    """Return a rank state with `change` applied to the residuals of each of `stages`."""
    return state | {stage: state[stage] | {"residual": change(state[stage]["residual"])} for stage in stages}


def expand_spans(residuals: State) -> State:
    """Return `residuals` as tensors in the shapes of their leaves."""
    return {path: expand_residual(residual) for path, residual in residuals.items()}


def drop_values(residuals: State) -> State:
    """Return all-zero residuals with the shapes of `residuals`, as empty `Spans` that allocate no memory."""
    return {path: Spans(each.shape, each.dtype, each.device) for path, each in residuals.items()}


def name_spans(residuals: State) -> State:
    """Convert `residuals` to checkpoint form, in which each stored element range has its own key.

    A residual without any stored range is saved as one empty range.
    """
    stored = {}
    for path, residual in residuals.items():
        if not isinstance(residual, Spans):
            stored[path] = residual
            continue
        shape = "x".join(map(str, residual.shape))
        for start, values in residual.ranges or [(0, torch.empty(0, dtype=residual.dtype, device="cpu"))]:
            stored[f"{path} [elements {start}:{start + len(values)} of shape {shape}]"] = values
    return stored


def read_spans(stored: State, paths: Collection[str] | None = None) -> State:
    """Rebuild residuals from a checkpoint that has one key per element range; the inverse of `name_spans`.

    If `paths` is given, only those tensors are converted. After the world size shrinks, a rank may load overlapping
    ranges of a residual, or both ranges and a full tensor. The overlapping values are summed.
    """
    residuals: dict[str, Any] = {}
    matches: dict[str, list[re.Match[str]]] = {}
    for key, residual in stored.items():
        if (match := KEY.fullmatch(str(key))) and (paths is None or match[1] in paths):
            matches.setdefault(match[1], []).append(match)
        else:
            residuals[key] = residual
    for path, found in matches.items():
        shape, first = torch.Size(map(int, filter(None, found[0][3].split("x")))), stored[found[0][0]]
        ranges = [(int(match[2]), stored[match[0]]) for match in found if len(stored[match[0]])]
        ranges.sort(key=lambda each: each[0])
        spans = Spans(shape, first.dtype, first.device, tuple(ranges)).to(first.device)
        overlaps = any(start + len(values) > after for (start, values), (after, _) in itertools.pairwise(ranges))
        if path in residuals:
            residuals[path] = residuals[path] + spans.expand().to(residuals[path])
        else:
            residuals[path] = spans.expand() if overlaps else spans
    return residuals
