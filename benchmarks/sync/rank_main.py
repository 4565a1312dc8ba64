"""The entry point of each rank that the `collectives` benchmark launches; rank 0 writes the measurements."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from dataclasses import asdict
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.harness.ranks import Measured
from benchmarks.sync.hierarchical import hierarchical
from benchmarks.sync.trees import Settings, sizes, tuning

SCENARIOS: dict[str, Callable[[Settings], list[Measured]]] = {
    "sizes": sizes,
    "tuning": tuning,
    "hierarchical": hierarchical,
}


def main(scenario: str, settings: str, out: str) -> None:
    """Run one scenario on this rank."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    measured = SCENARIOS[scenario](Settings(**json.loads(settings)))
    if dist.get_rank() == 0:
        Path(out).write_text(json.dumps([asdict(each) for each in measured]))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
