"""The rule that tells an edit of the weights from training, as pure functions of `Samples`.

A write between two optimizer steps is judged by its *excess*: how far it takes each element out of the range that it
has covered in the last step. A clamp or a mask in every step has no excess, because it only takes back a part of that
step. A write is an edit if its excess is well above the last update and the previous excess together, so normalizing or
decay in every step is training too.

The rule runs on two measures at once, and either can find an edit:

* the norm of a parameter's first group of samples, which is spread evenly. It finds a small write to most elements,
  also where a few rows get large updates;
* the largest of all its samples. It finds a write to a single row.

The first group says little about a table of which a step updates few rows. There, the norm leaves out the updated
elements. The shrinking of an embedding with ``max_norm`` has no excess in either measure.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from ptcollect.adapters.checks.sampler import GROUP_SIZE

FACTOR = 2  # a smaller write harms no more than a few noisy updates
_MOST_SPARSE_UPDATES = GROUP_SIZE // 4  # in the first group


class Samples(NamedTuple):
    """What the rule knows of P parameters, whose samples are in G groups. Its tensors are replaced, never written."""

    owners: Tensor
    """Of shape (G,): the parameter of each group."""
    firsts: Tensor
    """(P,): the first group of each parameter."""
    rounding: Tensor
    """(P, 1): the share of the weights that undoing a change can leave, as in SAM or a schedule-free optimizer."""
    is_rescaled: Tensor | None
    """(G, 1): whether a group belongs to an embedding with ``max_norm``; None if none does."""
    start: Tensor
    """(G, `GROUP_SIZE`): the samples before the last step's updates."""
    stepped: Tensor
    """The samples after those updates."""
    end: Tensor
    """The latter, moved by what ptcollect has written since, as in a round."""
    excess: Tensor
    """(P, 2): that of the write before the last step, with an allowance if a round has preceded that step."""
    has_moved: bool
    """Whether `end` may differ from `stepped`."""


def measure_values(values: Tensor, samples: Samples) -> Tensor:
    """Return both measures of `values` for each parameter: from the shape (..., G, `GROUP_SIZE`) to (..., P, 2)."""
    norms = torch.linalg.vector_norm(values.index_select(-2, samples.firsts), dim=-1)
    group_peaks = values.abs().amax(-1)
    owners = samples.owners.expand_as(group_peaks)
    peaks = torch.zeros_like(norms).scatter_reduce_(-1, owners, group_peaks, "amax")
    return torch.stack([norms, peaks], -1)


def judge_write(samples: Samples, now: Tensor) -> tuple[Tensor, Tensor]:
    """Return for each parameter whether the write from ``samples.end`` to `now` is an edit, and its excess."""
    start, end = samples.start, samples.end
    update = samples.stepped - start
    overshoot = now - now.clamp(torch.minimum(start, end), torch.maximum(start, end))
    if samples.is_rescaled is not None:
        has_shrunk = (now * end > 0) & (now.abs() < end.abs())
        overshoot.masked_fill_(samples.is_rescaled & has_shrunk, 0.0)
    measures = measure_values(torch.stack([overshoot, update, end]), samples)
    excess, update_size, size = measures[0], measures[1], measures[2]  # unpacking moves lazy tensors to the CPU

    is_first_updated = update.index_select(0, samples.firsts) != 0
    is_sparse = is_first_updated.sum(-1, keepdim=True) <= _MOST_SPARSE_UPDATES
    first_overshoot = overshoot.index_select(0, samples.firsts).masked_fill_(is_first_updated & is_sparse, 0.0)
    excess[:, 0] = torch.linalg.vector_norm(first_overshoot, dim=-1)

    limit = FACTOR * (update_size + samples.excess + samples.rounding * size)
    if samples.has_moved:
        limit += measure_correction(samples)
    return (excess > limit).any(-1), excess.nan_to_num(0.0, 0.0)


def measure_correction(samples: Samples) -> Tensor:
    """Return how far a round has moved the parameters that the loop may normalize, and so has to correct."""
    measures = measure_values(torch.stack([samples.end, samples.end - samples.stepped]), samples)
    size, move = measures[0], measures[1]
    is_first_updated = (samples.stepped != samples.start).index_select(0, samples.firsts)
    is_sparse = is_first_updated.sum(-1, keepdim=True) <= _MOST_SPARSE_UPDATES
    may_normalize = is_sparse | (samples.excess > samples.rounding * size)
    return torch.where(may_normalize, move.nan_to_num(0.0, 0.0), 0.0)
