"""A byte-level language model of 1M parameters for virtual ranks, trained on the source of Python's standard library.

Each parameter is one tensor of shape [ranks, ...], so that one process trains all ranks together.
"""

from __future__ import annotations

import hashlib
import math
import sysconfig
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor

WIDTH, LAYERS, HEADS, CONTEXT, BYTES = 128, 5, 4, 64, 256
ROWS = 4  # sequences of a rank in a step: 256 bytes, 1024 on 4 ranks


def sources() -> dict[str, Tensor]:
    """Return the training and held-out text as byte tensors; 5 % of the files are held out, by a hash of their path."""
    root = Path(sysconfig.get_paths()["stdlib"])
    parts: dict[str, list[bytes]] = {"train": [], "held out": []}
    for path in sorted(root.rglob("*.py")):
        name = path.relative_to(root).as_posix()
        if not any(left_out in name for left_out in ("site-packages", "test", "pydoc_data/topics")):
            held_out = hashlib.blake2b(name.encode()).digest()[0] < 13
            parts["held out" if held_out else "train"].append(path.read_bytes())
    return {part: torch.frombuffer(bytearray(b"".join(texts)), dtype=torch.uint8) for part, texts in parts.items()}


def batch(source: Tensor, ranks: int, rows: int, random: torch.Generator) -> Tensor:
    """Return byte sequences from random offsets in `source`, with shape [ranks, rows, CONTEXT + 1]."""
    start = torch.randint(0, len(source) - CONTEXT, (ranks, rows, 1), generator=random)
    return source[start + torch.arange(CONTEXT + 1)].long()


def start_parameters(seed: int) -> dict[str, Tensor]:
    """Return the initial parameters, which all ranks share."""
    random = torch.Generator().manual_seed(seed)

    def matrix(rows: int, columns: int, gain: float = 1.0) -> Tensor:
        return torch.randn(rows, columns, generator=random) * gain / math.sqrt(rows)

    depth_gain = 1 / math.sqrt(2 * LAYERS)
    params = {
        "embedding": torch.randn(BYTES, WIDTH, generator=random) * 0.5,
        "position": torch.randn(CONTEXT, WIDTH, generator=random) * 0.1,
        "head": matrix(WIDTH, BYTES, 0.5),
    }
    for layer in range(LAYERS):
        params[f"{layer}.qkv"] = matrix(WIDTH, 3 * WIDTH)
        params[f"{layer}.out"] = matrix(WIDTH, WIDTH, depth_gain)
        params[f"{layer}.up"] = matrix(WIDTH, 4 * WIDTH)
        params[f"{layer}.down"] = matrix(4 * WIDTH, WIDTH, depth_gain)
    return params


def losses(params: dict[str, Tensor], text: Tensor) -> Tensor:
    """Return each rank's mean loss in nats per byte; `text` has shape [ranks, rows, CONTEXT + 1]."""
    ranks, rows, _ = text.shape
    table = params["embedding"].reshape(ranks * BYTES, WIDTH)
    x = F.embedding(text[..., :-1] + BYTES * torch.arange(ranks).view(-1, 1, 1), table)
    x = (x + params["position"].unsqueeze(1)).view(ranks, rows * CONTEXT, WIDTH)
    for layer in range(LAYERS):
        qkv = torch.bmm(F.rms_norm(x, (WIDTH,)), params[f"{layer}.qkv"])
        q, k, v = qkv.view(ranks * rows, CONTEXT, 3, HEADS, -1).permute(2, 0, 3, 1, 4)
        mixed = F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2)
        x = x + torch.bmm(mixed.reshape(ranks, rows * CONTEXT, WIDTH), params[f"{layer}.out"])
        x = x + torch.bmm(F.gelu(torch.bmm(F.rms_norm(x, (WIDTH,)), params[f"{layer}.up"])), params[f"{layer}.down"])
    logits = torch.bmm(F.rms_norm(x, (WIDTH,)), params["head"]).float()
    token_losses = F.cross_entropy(logits.flatten(0, 1), text[..., 1:].flatten(), reduction="none")
    return token_losses.view(ranks, -1).mean(1)
