"""Stages and inputs shared by the tests of composition."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

import ptcollect as pc
from tests.support.tables import doubled, halved, unchanged

RING = pc.ring_reduce()
GRADS = {"w": torch.ones(2)}


def lines_of(function: Callable[..., Any]) -> str:
    """Return a regex for `match=` that matches ``file:line`` for any source line of `function`."""
    lines, first = inspect.getsourcelines(function)
    numbers = "|".join(str(first + i) for i in range(len(lines)))
    return rf"{re.escape(inspect.getsourcefile(function))}:({numbers})\b"


@dataclass(frozen=True, repr=False)
class momentum(pc.Transform):
    """A transform that reduces the momentum ``m = decay * m + g`` in place of the gradient ``g``."""

    decay: float = 0.9
    stateful = True

    def init(self, inner, params):
        return {"m": {path: torch.zeros_like(p) for path, p in params.items()}, "inner": inner.begin(params)}

    async def update(self, inner, tree, state, comm):
        m = {path: self.decay * state["m"][path] + g for path, g in tree.items()}
        out, inner_state = await inner.apply(m, state["inner"], comm)
        return out, {"m": m, "inner": inner_state}


@dataclass(frozen=True, repr=False)
class quarters(pc.Codec):
    """A codec that rounds each element to a multiple of `step`, and sends the multiplier as an int8."""

    step: float = 0.25

    def wire_bytes(self, numel):
        return numel

    def encode(self, x, key):
        return (x / self.step).round().clamp(-128, 127).to(torch.int8).view(torch.uint8)

    def decode(self, packet, numel, dtype):
        return packet.view(torch.int8).to(dtype) * self.step


SOURCES = {name: getattr(pc, name) for name in pc.__all__} | {
    "unchanged": unchanged,
    "halved": halved,
    "doubled": doubled,
    "momentum": momentum,
    "quarters": quarters,
    **{name: getattr(pc.codecs, name) for name in pc.codecs.__all__},
}
