"""State that passes from one process to another: from a member to a joiner, or through a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.dtypes import flat_values, wide_dtype
from ptcollect.foundation.state.layout import Keepers, State, merge_of


def drop_residuals(state: State, keepers: Keepers) -> State:
    """Return `state` without its error-feedback residuals, for sending to a joining process.

    Residuals are the entries that are summed over all members, so the joining process keeps its own.
    """
    return state | {
        key: {entry: value for entry, value in state[key].items() if merge_of(stage, entry) != "sum"}
        for key, stage in keepers.items()
    }


def restore_residuals(shared: State, own: State, keepers: Keepers) -> State:
    """Return `shared`, a result of `drop_residuals`, with the residuals of this process's state `own` added back."""
    return shared | {key: own[key] | shared[key] for key in keepers}


def match_state_devices(state: Any, like: Any) -> Any:
    """Return the loaded `state` with each tensor moved to the device of the matching tensor in `like`."""
    if isinstance(state, dict) and isinstance(like, dict):
        return {key: match_state_devices(each, like.get(key)) for key, each in state.items()}
    return state.to(like.device) if isinstance(state, Tensor) and isinstance(like, Tensor) else state


def check_saved_shapes(saved: Mapping[str, Tensor], params: Mapping[str, Tensor]) -> None:
    """Raise a PipelineError unless the global parameters of a checkpoint fit `params`."""
    for name in (*params, *saved):
        expected, got = (tuple(local(each[name]).shape) if name in each else "absent" for each in (params, saved))
        if expected != got:
            raise PipelineError(
                f"rounds(state=...): shape mismatch: {name!r} is {expected} among the trained parameters but {got} in "
                "the state; pass the rounds.state that was saved with this model"
            )


def compute_checksums(params: Mapping[str, Tensor]) -> Tensor:
    """Return the sum and the norm of each parameter, by which a resumed process recognizes its saved weights."""
    sums = []
    for name in sorted(params):
        values = flat_values([local(params[name])])
        values = values.to(wide_dtype(values.dtype))
        sums += [values.sum(), torch.linalg.vector_norm(values)]
    return torch.stack([each.to(sums[0]) for each in sums]) if sums else torch.zeros(0, device="cpu")


def measure_distance(params: Mapping[str, Tensor], checksums: Tensor) -> float:
    """Return the L1 distance between the checksums of `params` and the saved `checksums`; 0 if `params` is empty."""
    return float((compute_checksums(params).cpu() - checksums.cpu()).abs().sum()) if params else 0.0
