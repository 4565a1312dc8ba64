"""Records the loss of a job, and the bytes that the kernel counts at a rank's network interface."""

from __future__ import annotations

import json
import os
from pathlib import Path
from statistics import mean

import torch.distributed as dist

STEPS = 12
WARMUP = 2  # steps: the first connects, and in the second DDP rebuilds its buckets
LOSS_STEPS = 4
RESULT_FILE = "result.json"


class Meter:
    def __init__(self) -> None:
        self.losses: list[float] = []
        self.counters: list[float] = []

    def record_step(self, loss: float) -> None:
        """Call this on both ranks after each step. After the last, rank 0 writes `RESULT_FILE`."""
        dist.barrier()
        self.counters.append(read_bytes_per_rank())
        dist.barrier()
        self.losses.append(loss)
        if len(self.losses) == STEPS and dist.get_rank() == 0:
            result = {
                "bytes_per_step": (self.counters[-1] - self.counters[WARMUP - 1]) / (STEPS - WARMUP),
                "first_loss": self.losses[0],
                "loss": mean(self.losses[-LOSS_STEPS:]),
            }
            Path(RESULT_FILE).write_text(json.dumps(result))


def read_bytes_per_rank() -> float:
    """Return the mean of the bytes that this rank and its only peer have sent."""
    table = Path("/proc/net/dev").read_text()
    fields = table.partition(f"{os.environ['GLOO_SOCKET_IFNAME']}:")[2].split()
    received, sent = int(fields[0]), int(fields[8])
    return (received + sent) / 2
