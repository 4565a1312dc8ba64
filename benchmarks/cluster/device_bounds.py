"""The bounds on what a step asks of a GPU and its links. All are exact counts, and also tests."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from benchmarks.cluster.bounds import Bound
from benchmarks.cluster.device_counts import DeviceCounts
from benchmarks.cluster.recorded_training import STOCK, STOCK_BF16, Case

LATE = "late_share"
QUANTITIES = {
    LATE: "share of the uplink's bytes launched after backward",
    "rest": "memory at rest above stock",
    "peak": "peak memory above stock",
    "moved": "device bytes above stock",
    "largest": "largest collective in MiB, which nothing overlaps",
    "misaligned": "collectives above 1 MiB with parts not aligned to 16 bytes",
}
"""By attribute of `DeviceCounts`."""


class DeviceLimit(NamedTuple):
    case: Case
    quantity: str
    limit: float
    """For `LATE`, a factor on the stock setting's share."""

    def __str__(self) -> str:
        return f"{self.case}: {QUANTITIES[self.quantity]}"

    def check(self, count: Callable[[Case], DeviceCounts]) -> Bound:
        value, limit = getattr(count(self.case), self.quantity), self.limit
        stock = self.case._replace(line=STOCK_BF16 if self.case.wrapper == "hsdp" else STOCK)
        if self.quantity == LATE:
            limit *= count(stock).late_share
        elif self.quantity in ("rest", "peak", "moved"):
            value -= getattr(count(stock), self.quantity)
        return Bound(str(self), value, limit)


LIMITS = (
    DeviceLimit(Case("llama8b", "hsdp", "int8"), LATE, 1.5),
    DeviceLimit(Case("llama8b", "hsdp", "int8"), "peak", 2.1),
    DeviceLimit(Case("llama8b", "hsdp", "bf16"), LATE, 1.5),
    DeviceLimit(Case("llama8b", "hsdp", "bf16"), "peak", 0.1),
    DeviceLimit(Case("llama8b", "hsdp", "dense"), "moved", 2),
    DeviceLimit(Case("llama8b", "hsdp", "dense"), "peak", 0.1),
    # A rank encodes an eighth. The old residual is kept until the step has proved finite, and buckets are in flight.
    DeviceLimit(Case("llama1b", "ddp", "int8"), "rest", 0.13),
    DeviceLimit(Case("llama1b", "ddp", "int8"), "peak", 0.5),
    # Scaling into a flat buffer takes 2, decoding 1.25, and all between them an eighth of about 5.
    DeviceLimit(Case("llama1b", "ddp", "int8"), "moved", 4),
    DeviceLimit(Case("llama1b", "ddp", "int8"), "largest", 256),
    DeviceLimit(Case("llama1b", "ddp", "int8 weighted"), LATE, 1.5),
    DeviceLimit(Case("llama1b", "ddp", "dense"), "moved", 2.1),
    # All ranks of a node hold the same anchor and momentum, so each needs an eighth of them, twice in a round.
    DeviceLimit(Case("llama1b", "ddp", "recipes.diloco(1)"), "peak", 2),
    DeviceLimit(Case("gpt2", "ddp", "int8", nodes=1), "misaligned", 0),
    DeviceLimit(Case("gpt2", "ddp", "int8"), "misaligned", 0),
    DeviceLimit(Case("gpt2", "ddp", "int8"), LATE, 1.1),
)
