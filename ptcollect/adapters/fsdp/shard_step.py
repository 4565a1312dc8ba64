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
        except TreeMismatchError:
            try:  # the same comparison in words, to name what differs
                find_flags("sync_fsdp", {f"{i}: {leaf}": False for i, leaf in enumerate(step.reduced[group])}, group)
            except TreeMismatchError as error:
                raise explain_unequal_use(error) from None
            raise
    return has_nonfinite


def explain_unequal_use(error: TreeMismatchError) -> TreeMismatchError:
    """Return the error for ranks whose reduce-scatters differ, with the finding of `error` but not its advice."""
    return TreeMismatchError(
        "sync_fsdp: expected all ranks to reduce the same parameters in the same order, but they differ in "
        f"{str(error).partition(';')[0]}; use every parameter on all ranks or on none. For the unused parameters of a "
        "module that runs, a recent torch has model.set_reduce_scatter_unused_params(True)"
    )
