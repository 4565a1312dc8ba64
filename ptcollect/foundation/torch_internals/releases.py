"""The torch releases that were tested, and the features that need a newer one than the oldest."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch.torch_version import TorchVersion

from ptcollect.errors import PipelineError

TESTED = ("2.13", "2.16")
"""The torch releases on which the whole test suite of this version has run, the newest last."""
PARTLY_TESTED = ("2.6", "2.7", "2.8", "2.9", "2.10", "2.11", "2.12", "2.14", "2.15")
"""Those on which a selection has run. A test compares both lists with docs/limits.md."""


def get_release(version: str) -> str:
    """Return the release to which a version of torch belongs, such as "2.13" for "2.13.0+cpu"."""
    return ".".join(version.split(".")[:2])


def is_newer_than_tested(version: str) -> bool:
    """Return whether a version of torch belongs to a later release than all tested ones, as a nightly build can."""
    return bool(TorchVersion(get_release(version)) > TESTED[-1])


class Feature(NamedTuple):
    """A feature that older releases cannot support.

    Where possible, callers look for a torch name, because a vendor's prerelease may or may not have it.
    """

    name: str
    release: str
    workaround: str

    def build_error(self) -> PipelineError:
        """Return the error for a torch that lacks this feature."""
        return PipelineError(
            f"{self.name} needs torch {self.release} or newer, got {torch.__version__}; upgrade torch, or "
            f"{self.workaround}"
        )


FSDP2 = Feature("a pipeline on an FSDP2 model", "2.8", "use DDP. Between shards, or with weights=, it needs torch 2.9")
FSDP2_COLLECTIVES = Feature(
    "replacing FSDP2's reduce-scatter or all-gather",
    "2.9",
    'run the pipeline between the replicas of HSDP, with group=mesh["replicate"] and without weights=',
)
FSDP2_ON_GLOO = Feature(
    "FSDP2's mean on gloo", "2.9", "call set_force_sum_reduction_for_comms(True) on each FSDP module"
)
UNREGISTERED_GROUPS = Feature(
    "a group that torch.distributed has not registered",
    "2.9",
    "pass a group from new_group, or Peers",
)
MAKE_FX = Feature("a call under make_fx", "2.10", "call the pipeline outside the traced function")
FULL_GRAPH = Feature(
    "a call under fullgraph=True",
    "2.13",
    "call the pipeline outside the graph, as torch.compile does without fullgraph=True",
)
