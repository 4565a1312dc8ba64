"""`ShardStep`: the record of one backward pass between FSDP2's shards, and the ranks' vote on it at its end."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from ptcollect.errors import TreeMismatchError
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals.fsdp import FSDPUnit
from ptcollect.foundation.value import fingerprint
from ptcollect.interpreters.runtime.control import find_flags
from ptcollect.stages.comm.nonfinite import NonFinite


@dataclass
class ShardStep:
    """The data shared by all reductions of one backward pass, which together advance the state by one step."""

    state: State
    loss_scale: Any
    """As in `Options`. It is read at most once, because ``GradScaler.get_scale`` waits for the device."""
    nonfinite: NonFinite = field(default_factory=NonFinite)
    """Read only at the end, because a read stops backward until the device has finished the reduction."""
    units: dict[FSDPUnit, None] = field(default_factory=dict)
    """The FSDP units that have been reduced in this step, in order."""
    reduced: dict[Any, list[str]] = field(default_factory=dict)
    """The leaves that each process group has reduced, where the ranks have yet to compare them."""


def vote_on_step(step: ShardStep, *, has_state: bool) -> bool:
    """Return whether a pipeline with state must skip the step, because some shard has NaN or Inf.

    Raises:
        TreeMismatchError: the ranks have reduced different parameters.
    """
    has_nonfinite = has_state and bool(step.nonfinite.found())
    for group in dict.fromkeys(unit.shard_group for unit in step.units):
        if group not in step.reduced:
            has_nonfinite = has_state and bool(find_flags("sync_fsdp", {"nonfinite": has_nonfinite}, group))
            continue
        # Ranks compare the names of their flags, so this name also checks what they have reduced.
        flag_name = fingerprint(" ".join(step.reduced[group])).hex()
        try:
            has_nonfinite = bool(find_flags("sync_fsdp", {flag_name: has_nonfinite}, group))
        except TreeMismatchError as error:
            raise TreeMismatchError(
                "sync_fsdp: expected all ranks to reduce the same parameters in the same order, but they differed in "
                "this backward pass, so its gradients are wrong; use every parameter on all ranks or on none"
            ) from error
    return has_nonfinite
