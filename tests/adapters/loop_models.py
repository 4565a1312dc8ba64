"""Parameters and models shared by the tests of `sync_grads` and `sync_params`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

import ptcollect as pc
from tests.support.ddp_and_loop import (
    batch,
)

SYNCS: Sequence[Callable[..., Any]] = (pc.sync_grads, pc.sync_params)


def parameters(rank: int, step: int = 0, dtype: torch.dtype = torch.float32) -> dict[str, nn.Parameter]:
    """Return parameters that are equal on all ranks, with rank-specific gradients; one is transposed, one is 0-dim."""
    params = {
        "b.10": nn.Parameter(batch(1, 0, 3, 4, dtype=dtype)),
        "b.2": nn.Parameter(batch(2, 0, 5, dtype=dtype)),
        "a": nn.Parameter(batch(3, 0, dtype=dtype)),
        "t": nn.Parameter(batch(4, 0, 2, 3, dtype=dtype).T),
    }
    for i, p in enumerate(params.values()):
        p.grad = torch.empty_like(p).copy_(batch(10 * step + i + 5, rank, *p.shape, dtype=dtype))
    return params


FORMS: dict[str, Callable[[dict[str, Any]], Any]] = {
    "dict": lambda params: params,
    "list": lambda params: list(params.values()),
    "tuple": lambda params: tuple(params.values()),
    "iterator": lambda params: iter(params.values()),
    "pairs": lambda params: list(params.items()),
    "iterator of pairs": lambda params: iter(params.items()),
    "module": lambda params: nn.ParameterDict({name.replace(".", "-"): p for name, p in params.items()}),
    "named_parameters": lambda params: nn.ParameterList(params.values()).named_parameters(),
    "parameters": lambda params: nn.ParameterList(params.values()).parameters(),
}
