"""`CallFacts`: what is the same for all stages of one call. A stage reads it as ``context.call``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from torch import Tensor

from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.comm.window import MIN_WINDOW
from ptcollect.stages.comm.wire import PLAIN_WIRE, Streamed, Wire


@dataclass(frozen=True)
class StageOptions:
    """What an adapter tells the stages of its call. Users cannot pass these options."""

    wire: Wire = PLAIN_WIRE
    """The settings with which the outermost stage starts."""
    keeps_spans: bool = False
    """Whether a residual may be stored as `Spans`, for only the part that this rank encodes."""


ON_WEIGHTS = StageOptions(Wire(on_weights=True, sends_weights=True))
"""For a tree that holds weights, as in `sync_params`, even if the pipeline would take gradients too."""


class Prefetcher(Protocol):
    """Runs pipeline calls in the background. Requesting the same call twice runs it only once."""

    def begin(self, pipeline: Any, tree: Leaves, state: StageStates, step: int) -> None:
        """Start `pipeline` on `tree` in the background; `tree` must stay unchanged until `result` is called."""

    def result(self, pipeline: Any, tree: Leaves, state: StageStates, step: int) -> tuple[Leaves, StageStates]:
        """Return the output of the background call, and `state` with the entries for the leaves of `tree` updated."""


@dataclass(eq=False, kw_only=True)
class Links:
    """What the group's transports offer to the stages. This is the part of an `Endpoint` that they may read."""

    allocators: dict[AxisName, Callable[[int], Tensor]] = field(default_factory=dict)
    """Maps an axis to an allocator of CPU packets that peers can read without a copy, if its transport has one."""
    streamed: Streamed = frozenset()
    """The pairs of an axis and a device type whose transfers are queued in the device's stream.

    A joint axis has the backends of its first dim.
    """
    prefetcher: Prefetcher | None = None
    """Runs calls in the background during local steps. Set only if all of a call's communication is prefetched."""


@dataclass(frozen=True)
class CustomCode:
    """How a call treats the custom code in its pipeline; see `stages/custom/`."""

    is_possible: bool = True
    """Whether custom code may run, so that transforms are checked. This holds unless the pipeline is known."""
    sorts_leaves: bool = False
    """Whether stages that depend on the order of the leaves sort them, and return the results in the caller's order.

    Custom code may add leaves, or pass them in an order that differs between ranks, as that of a set does.
    """
    shows_overflow: bool = False
    """Whether NaN is restored where custom code has hidden it, because a loss scale depends on seeing it."""
    unguarded: frozenset[str] | None = None
    """The leaves whose NaN a robust stage may drop; None unless transforms must report NaN that enters their state."""


NO_CUSTOM_CODE = CustomCode(is_possible=False)


@dataclass(frozen=True, eq=False)
class CallFacts:
    """The facts about one call that no stage changes, and the records to which its stages add."""

    links: Links = field(default_factory=Links)
    options: StageOptions = StageOptions()
    window: int = MIN_WINDOW
    """The maximum total size in bytes of the buckets in flight; the same on all ranks."""
    custom: CustomCode = CustomCode()
    has_levels: bool = False
    """Whether hierarchical reductions give their requests a `Level`; the same on all ranks."""
    params: Leaves | None = None
    """The parameters by path, if a stage takes them and the caller has passed them."""

    measured: dict[str, Tensor] = field(default_factory=dict)
    """Values that stages have measured for logging, by name; see `metrics`."""
    scheduled_codecs: list[str] = field(default_factory=list)
    """The codecs that schedules choose in this call; `Compress.sent` records them for the consistency check."""
    learned_factors: list[Tensor] = field(default_factory=list)
    """The tensors with a derivative that schedules have returned."""
    halved: set[str] = field(default_factory=set)
    """The leaves that have passed through only one of `reduce_scatter` and `gather_shards`, for the metrics."""

    def complete(self, window: int, custom: CustomCode, *, has_levels: bool) -> CallFacts:
        """Return a copy with the facts that depend on the consistency check."""
        facts = {"window": window, "custom": custom, "has_levels": has_levels}
        return CallFacts(**self.__dict__ | facts)  # dataclasses.replace is slower
