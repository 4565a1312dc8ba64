"""Fine-tune SmolLM2-135M-Instruct with a sharded AdamW on two nodes behind a slow link: step, memory and loss.

It compares examples/sharded_optimizer.py with the same updates on torch's collectives in bf16, and with torch's
ZeroRedundancyOptimizer under DDP's bf16 hook. Each node has one rank. It uses the text of `finetune`, and needs root.
"""

from __future__ import annotations

import argparse
import os
import time
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.convergence.finetune import evaluate, load_sequences
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import launch, read_peak_bytes, reduce_max, reset_peak_bytes, save_result, wrap_in_ddp
from benchmarks.harness.torch_pair import AllToAllPair, ShardedOptimizer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TITLES = {
    "zero": "ZeroRedundancyOptimizer, bf16 hook",
    "pair": "torch's all-to-all and all-gather, bf16",
    "sqrt8": "The example, sqrt8",
}
LEARNING_RATE = 1e-4
UNTIMED_STEPS = 2  # DDP rebuilds its buckets in the second


def load_model() -> nn.Module:
    from transformers import AutoModelForCausalLM

    torch.manual_seed(0)
    return AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32, use_cache=False).train()


def set_up(name: str, model: nn.Module) -> tuple[nn.Module, torch.optim.Optimizer]:
    if name != "zero":
        return model, (AllToAllPair if name == "pair" else ShardedOptimizer)(model.parameters(), LEARNING_RATE)
    from torch.distributed.optim import ZeroRedundancyOptimizer  # its import warns of TorchScript

    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=LEARNING_RATE, fused=True)
    return wrap_in_ddp(model, "stock_bf16"), optimizer


def train(name: str, steps: int) -> dict[str, Any]:
    model, (training, held_out) = load_model(), load_sequences(MODEL)
    initial_loss, seconds, optimizer_seconds = evaluate(model, held_out), [], []
    wrapped, optimizer = set_up(name, model)
    reset_peak_bytes()
    for batch in training[dist.get_rank() :: dist.get_world_size()].split(1)[:steps]:
        start = time.perf_counter()
        wrapped(batch, labels=batch).loss.backward()
        middle = time.perf_counter()
        optimizer.step()
        optimizer.zero_grad()
        end = time.perf_counter()
        seconds.append(round(reduce_max(end - start), 3))
        optimizer_seconds.append(round(reduce_max(end - middle), 3))
    return {
        "seconds": seconds[UNTIMED_STEPS:],
        "optimizer_seconds": optimizer_seconds[UNTIMED_STEPS:],
        "peak_bytes": read_peak_bytes(),
        "initial_loss": initial_loss,
        "loss": evaluate(model, held_out),
    }


def format_runs(runs: dict[str, Any]) -> str:
    rows = [["before training", "", "", "", f"{next(iter(runs.values()))['initial_loss']:.4f}"]]
    for name, run in runs.items():
        seconds = [f"{median(run[key]):.1f}" for key in ("seconds", "optimizer_seconds")]
        rows.append([TITLES[name], *seconds, f"{run['peak_bytes'] / 1e9:.2f}", f"{run['loss']:.4f}"])
    return table(["Contender", "Seconds per step", "In the optimizer", "Peak GB", "Held-out loss"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--link", default="100mbit", help="a rate as tc writes it, or loopback")
    parser.add_argument("--steps", type=int, default=5)
    parser.add_argument("--contenders", nargs="+", choices=TITLES, default=list(TITLES))
    parser.add_argument("--save", action="store_true", help="update results/finetune_sharded.json")
    args = parser.parse_args()
    if args.steps <= UNTIMED_STEPS:
        parser.error(f"--steps must be more than {UNTIMED_STEPS}")
    # The ranks' network namespaces have no route to the hub.
    load_model()
    load_sequences(MODEL)
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_PROGRESS_BARS="1")
    runs = {name: launch(train, name, args.steps, link=args.link) for name in args.contenders}
    print(format_runs(runs))
    for name, run in runs.items() if args.save else ():
        save_result("finetune_sharded", name, {"link": args.link, "steps": args.steps, **run})
