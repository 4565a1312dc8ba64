"""Compare FSDP2 compressed by `sync_fsdp` with stock FSDP2, on 2 ranks: time and bytes sent, or held-out loss."""

from __future__ import annotations

import argparse
import statistics
import time
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import ptcollect as pc
from benchmarks.convergence.transformer_task import BYTES, CONTEXT, batch, sources
from benchmarks.harness.hooks import launch, save_result
from benchmarks.sync.trainers import read_sent_bytes

CODECS = {"stock": None, "bf16": ("bf16", None), "int8 / int8": ("int8", "int8"), "int4 / int8": ("int4", "int8")}
"""The gradient codec and the weight codec of each configuration."""


class Linear(nn.Linear):
    """Multiplies in float32 whatever its dtype, because most CPUs are very slow at bfloat16."""

    def forward(self, x: Tensor) -> Tensor:
        return F.linear(x.float(), self.weight.float(), self.bias.float()).to(x.dtype)


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm, self.qkv, self.out = nn.LayerNorm(width), Linear(width, 3 * width), Linear(width, width)
        self.mlp = nn.Sequential(nn.LayerNorm(width), Linear(width, 4 * width), nn.GELU(), Linear(4 * width, width))

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = self.qkv(self.norm(x)).float().unflatten(-1, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        x = x + self.out(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2).to(x.dtype))
        return x + self.mlp(x)


class Transformer(nn.Module):
    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.embedding, self.position = nn.Embedding(BYTES, width), nn.Parameter(torch.randn(CONTEXT, width) * 0.1)
        self.blocks = nn.Sequential(*[Block(width) for _ in range(layers)])
        self.head = nn.Sequential(nn.LayerNorm(width), Linear(width, BYTES))

    def forward(self, text: Tensor) -> Tensor:
        logits = self.head(self.blocks(self.embedding(text[:, :-1]) * 0.3 + self.position))
        return F.cross_entropy(logits.float().flatten(0, 1), text[:, 1:].flatten())


def build_model(name: str, width: int, layers: int, seed: int = 0, **options: Any) -> Transformer:
    """Shard a model with bfloat16 weights and float32 reduction, and install the codecs called `name`."""
    torch.manual_seed(seed)
    model = Transformer(width, layers)
    for module in (*model.blocks, model):
        fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32), **options)
    if CODECS[name]:
        gradients, weights = CODECS[name]
        pc.sync_fsdp(pc.chain(pc.compress(gradients), pc.all_to_all_avg()), model, weights=weights)
    return model


def time_passes(repeats: int) -> dict[str, Any]:
    """Measure each codec's time and bytes for a forward and backward pass of 64 tokens through 12.9M parameters."""
    text = torch.randint(BYTES, (1, CONTEXT + 1), generator=torch.Generator().manual_seed(dist.get_rank()))
    models = {name: build_model(name, 512, 4) for name in CODECS}
    results: dict[str, Any] = {name: {"seconds": [], "bytes": []} for name in CODECS}
    for repeat in range(-2, repeats):
        for name, model in models.items():
            dist.barrier()
            sent, start = read_sent_bytes(), time.perf_counter()
            model(text).backward()
            dist.barrier()
            if repeat >= 0:
                results[name]["seconds"].append(time.perf_counter() - start)
                results[name]["bytes"].append(read_sent_bytes() - sent)
            model.zero_grad()
    return results


def measure_losses(seed: int, steps: int = 400) -> dict[str, float]:
    """Return each codec's held-out loss after training 0.14M parameters on the source of Python's standard library."""
    data, losses, rank = sources(), {}, dist.get_rank()
    for name in ("stock", "int8 / int8", "int4 / int8"):
        model, generator = (
            build_model(name, 64, 2, seed, reshard_after_forward=False),
            torch.Generator().manual_seed(seed),
        )
        optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), fused=True)
        for step in range(steps):
            optimizer.param_groups[0]["lr"] = 8e-3 * min((step + 1) / 30, 1.0, 2 * (1 - step / steps))
            model(batch(data["train"], 2, 8, generator)[rank]).backward()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            loss = model(batch(data["held out"], 2, 256, generator.manual_seed(99))[rank])
        dist.all_reduce(loss)
        losses[name] = loss.item() / 2
    return losses


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--links", nargs="+", default=["1gbit", "loopback"])
    parser.add_argument("--repeats", type=int, default=11)
    parser.add_argument("--loss", type=int, nargs="+", metavar="SEED", help="train with these seeds instead of timing")
    args = parser.parse_args()
    for seed in args.loss or ():
        losses = launch(measure_losses, seed)
        save_result("shards", f"loss, seed {seed}", losses)
        print(f"seed {seed}: {losses}")
    for link in () if args.loss else args.links:
        results = launch(time_passes, args.repeats, link=link)
        save_result("shards", link, results)
        medians = {name: [statistics.median(values) for values in row.values()] for name, row in results.items()}
        for name, (seconds, sent) in medians.items():
            time_ratio, byte_ratio = seconds / medians["stock"][0], sent / medians["stock"][1]
            print(
                f"{link:9}{name:12}{seconds * 1e3:5.0f} ms ({time_ratio:.3f}) {sent / 1e6:6.1f} MB ({byte_ratio:.3f})"
            )
