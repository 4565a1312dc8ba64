"""`AfterReducer`: a transform with state that follows the last reducer of a chain, as in ``optax.chain``."""

from __future__ import annotations

import copy
import functools
from collections.abc import Sequence
from dataclasses import dataclass

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.comm.context import Context
from ptcollect.stages.custom.marks import mark_leaves, restore_nan
from ptcollect.stages.inputs import runs_on_weights
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage import Stage
from ptcollect.stages.transform import Transform, Wrapped


def can_follow_reducer(transform: Transform, earlier: Sequence[Pipeline]) -> bool:
    """Return whether `transform` may be placed after the last reducer of a chain that starts with `earlier`.

    A transform that controls communication, such as `compress`, must come before a reducer.
    """
    if not any(each.communicates for each in earlier):
        return False
    if transform.works_on != "parameters" and any(map(runs_on_weights, earlier)):
        return False  # it would get the weights in every local step, and not the mean of a round
    return suits_mean(transform)


def suits_mean(transform: Transform) -> bool:
    """Return whether `transform` has a meaning without a reducer to wrap."""
    is_about_sending = transform.sends or transform.loses or transform.in_fragments or transform.round_schedule
    if is_about_sending or "residual" in transform.merges:
        return False
    return transform.stateful or (transform.uses_step and not transform.is_builtin)


@dataclass(frozen=True, repr=False)
class AfterReducer(Wrapped):
    """Runs a transform on the already reduced tree, after the last reducer of a chain.

    The transform has no reducer to wrap, so its inner pipeline is the identity.
    """

    restores_nan = True

    def __post_init__(self) -> None:
        self.transform._check_fields()
        self.transform.check(self.inner)

    def __repr__(self) -> str:
        return repr(self.transform)

    @property
    def leafwise(self) -> bool:  # type: ignore[override]
        return self.transform.leafwise

    @functools.cached_property
    def keepers(self) -> tuple[Stage, ...]:
        # The state derives from the mean. Summing or resetting it at another world size would make it differ between
        # ranks.
        keeper = copy.copy(self.transform)
        vars(keeper)["merges"] = {entry: merge for entry, merge in keeper.merges.items() if merge == "same"}
        return (keeper,) if keeper.stateful else ()

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        marks = mark_leaves(tree) if context.call.custom.shows_overflow and self.transform.runs_user_code else {}
        out, state = await super().apply(tree, state, context)
        return restore_nan(out, marks), state
