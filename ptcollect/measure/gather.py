"""An all-gather of Python values. It uses JSON, because unpickling data from the network can execute code."""

from __future__ import annotations

import json
from typing import Any

import torch
import torch.distributed as dist


def gather_json(value: Any, device: torch.device) -> list[Any]:
    """All-gather the JSON-serializable `value`, and return the values in rank order. All ranks must call this."""
    payload = torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8)
    longest = torch.tensor(payload.numel(), device=device)
    dist.all_reduce(longest, op=dist.ReduceOp.MAX)
    padded = torch.full((int(longest),), ord(" "), dtype=torch.uint8, device=device)
    padded[: payload.numel()] = payload
    payloads = [torch.empty_like(padded) for _ in range(dist.get_world_size())]
    dist.all_gather(payloads, padded)
    return [json.loads(bytes(each.tolist())) for each in payloads]
