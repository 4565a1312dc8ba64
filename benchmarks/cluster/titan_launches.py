"""The launch configurations of the `titan` benchmark, and the results that each rank records."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple, TypedDict

from torch import Tensor

RANKS_PER_NODE = 2
LAYOUTS = {"HSDP": (2, 1), "interleaved": (1, 2)}
"""The shards and the pipeline-parallel ranks within a node. Each node is one replica."""
ACCUMULATION = 2
ROUND = 4
"""DiLoCo's local steps. The first round is the warm-up, whose bytes are left out."""
STEPS = 3 * ROUND
SAVE_STEP = ROUND + ROUND // 2
"""In the middle of a round, where the replicas' weights differ and the outer momentum is not zero."""
KILL_STEP = SAVE_STEP + 1


class Launch(NamedTuple):
    """The configuration of one torchtitan run on all ranks: its parallel layout, pipeline and checkpoint mode."""

    layout: str
    sync: str | None
    """None: the unmodified trainer."""
    kind: str
    """``whole`` never saves; ``killed`` saves; ``resumed`` loads that; ``control`` loads it without the handle."""

    def get_folder(self, root: Path) -> Path:
        """Return the folder that the launches of one layout and pipeline share."""
        return root / f"{self.layout} {self.sync}"

    def get_record(self, root: Path, rank: int) -> Path:
        return self.get_folder(root) / f"{self.kind}-{rank}.pt"

    def get_log(self, root: Path, rank: int) -> Path:
        return self.get_record(root, rank).with_suffix(".log")


class Record(TypedDict):
    """The results of one rank in one run. Losses and sent bytes are keyed by step."""

    losses: dict[int, float]
    sent_bytes: dict[int, int]
    weights: Tensor
    """The rank's own shards after the last step, flattened."""
    gradients: Tensor
    """Their gradients in the first step."""
    warnings: list[str]
