"""What only the engine and the checks of a composition ask of a stage. The defaults suit any custom stage."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar, Literal, TypeAlias

from ptcollect.foundation import deprecated
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.value import Value
from ptcollect.stages.hints import EngineHints

Input: TypeAlias = Literal["gradients", "pseudo-gradients", "weights"]
"""What a stage receives."""
_NO_HINTS = EngineHints()


class StageInternals(deprecated.StageSpellings, Value):
    """The base of `Stage`. A method with ``self: Any`` reads the declarations of that subclass."""

    sends: ClassVar[bool] = False
    """Whether it sends tensors itself, and not only through an inner pipeline."""
    loses: str = ""
    """The lossy approximation that it makes, for messages; empty if it is lossless."""
    reports_residuals: ClassVar[bool] = False
    """Whether compression errors inside it are in units of its input, so that `error_feedback` may wrap it."""
    same_peers: ClassVar[bool | str] = True
    """Whether it has the same peers in all rounds and no nested forks, so that leaves may overtake each other."""
    in_fragments: ClassVar[bool] = False
    """Whether it averages some leaves at one step and others at another, so that ranks never agree on all."""
    axis: str | None
    """The mesh dim that it sends along, if it sends."""

    @property
    def engine_hints(self) -> EngineHints:
        """What the engine's fast paths may assume."""
        return _NO_HINTS

    @property
    def is_builtin(self) -> bool:
        """Whether ptcollect defines it, so that its declarations can be relied on."""
        return type(self).__module__.startswith("ptcollect.")

    @property
    def runs_user_code(self) -> bool:
        """Whether code that ptcollect does not define sees its tensors."""
        return not self.is_builtin

    @property
    def may_hide_nonfinite(self) -> bool:
        """Whether what it sends may be finite although its input is not."""
        return self.runs_user_code

    @property
    def drops_nonfinite(self: Any) -> bool:
        """Whether it is meant to ignore the NaN of some ranks."""
        return bool(self.robust)

    @property
    def may_split_ranks(self: Any) -> bool:
        """Whether equal inputs may give results that differ between ranks."""
        return not (self.is_builtin or self.consensus)

    @property
    def harm_to_weights(self: Any) -> str:
        """What goes wrong if it receives weights in place of gradients; empty if nothing does."""
        return "is meant for gradients" if self.works_on == "gradients" else ""

    def list_chained_stages(self) -> tuple[Any, ...]:
        """Return the stages that it stands for in a chain: itself, unless it is a chain of transforms."""
        return (self,)

    def get_global_weights(self, own: State) -> Leaves | None:
        """Return the weights that the current round began with, from its state `own`; None if it keeps none."""
        return None

    def list_state_options(self, step: int) -> Mapping[str, int | str]:
        """Return the options that give its state after `step` steps its meaning; a checkpoint records them."""
        return {}

    def record_skipped_step(self, own: State, found: Sequence[str]) -> State:
        """Return its state after a step that is skipped, in which this rank `found` leaves with NaN or Inf."""
        return own

    def opened(self, own: State) -> State:
        """Return its state with encoded entries decoded, so that they can be summed."""
        return own

    def closed(self, own: State) -> State:
        """Undo `opened`."""
        return own


Sent: TypeAlias = "dict[str | None, frozenset[str]]"
"""Mesh dim -> paths of the leaves that are sent along it."""


def joined(several: Iterable[Sent]) -> Sent:
    """Return the union of `several`."""
    out: Sent = {}
    for each in several:
        for axis, paths in each.items():
            out[axis] = paths if out.get(axis, paths) is paths else out[axis] | paths
    return out


def by_axes(sent: Sent, paths: Iterable[str], axes: Iterable[str | None]) -> dict[tuple[str | None, ...], list[str]]:
    """`paths` by the `axes` that they are sent along; those that some ranks share come in the same order on these."""
    paths, axes = list(paths), tuple(axes)
    if paths and all(sent.get(axis, frozenset()).issuperset(paths) for axis in axes):
        return {axes: paths}
    out: dict[tuple[str | None, ...], list[str]] = {}
    for path in paths:
        out.setdefault(tuple([axis for axis in axes if path in sent.get(axis, ())]), []).append(path)
    return {along: out[along] for along in sorted(out, key=str)}
