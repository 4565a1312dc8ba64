"""What every rank says, on all ranks; as JSON, since whoever unpickles what comes from a network runs it."""

from __future__ import annotations

import json
from typing import Any

import torch
import torch.distributed as dist


def gather_json(value: Any, device: torch.device) -> list[Any]:
    """`value` of every rank, in order. All ranks call this."""
    said = torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8)
    longest = torch.tensor(said.numel(), device=device)
    dist.all_reduce(longest, op=dist.ReduceOp.MAX)
    padded = torch.full((int(longest),), ord(" "), dtype=torch.uint8, device=device)
    padded[: said.numel()] = said
    everyone = [torch.empty_like(padded) for _ in range(dist.get_world_size())]
    dist.all_gather(everyone, padded)
    return [json.loads(bytes(each.tolist())) for each in everyone]
