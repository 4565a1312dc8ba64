"""A call that only combines flags."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

from ptcollect.comm.context import Context
from ptcollect.errors import PipelineError
from ptcollect.leaves.tree import Leaves
from ptcollect.options import Group
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage import Sent
from ptcollect.state.layout import StageStates


def encode_flags(flags: Mapping[str, bool]) -> dict[str, Tensor | None]:
    """Build the tree for `Vote`: an empty tensor for each flag that is set, and None for the others."""
    return {name: torch.empty(0, device="cpu") if value else None for name, value in flags.items()}


def find_flags(caller: str, flags: Mapping[str, bool], group: Group | None) -> list[str]:
    """Return the `flags` that any rank of `group` has set."""
    result = Vote(caller)(encode_flags(flags), group=group, missing="zeros")
    return [name for name in flags if result[name] is not None]


@dataclass(frozen=True, repr=False)
class Vote(Pipeline):
    """With ``missing="zeros"``, returns the flags that any rank has set.

    The agreement before every call does the work, so a unanimous vote costs one 64-byte record.
    """

    name = "vote"
    sends = True
    axis = None

    caller: str
    failure: str = field(default="", compare=False)
    """If not empty, the call fails on all ranks with this message."""

    def __repr__(self) -> str:
        return self.caller

    def sent(self, paths: frozenset[str], comm: Context) -> Sent:
        if self.failure:
            raise PipelineError(self.failure)
        return super().sent(paths, comm)

    async def apply(self, tree: Leaves, state: StageStates, comm: Context) -> tuple[Leaves, StageStates]:
        return tree, state
