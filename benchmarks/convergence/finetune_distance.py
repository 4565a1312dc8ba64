"""Fine-tune distilbert/distilgpt2 on 2 ranks, and compare the held-out loss and the weights with plain DDP's.

All runs train on the same sequences, one per rank and step. "reordered" is plain DDP with those sequences in another
order, which shows how much runs differ without compression. The model, text and optimizer are those of `finetune`.
"""

from __future__ import annotations

import argparse
import math
import tempfile
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.convergence.finetune import download_model, evaluate, load_model, load_sequences, set_up, take_step
from benchmarks.harness.hooks import launch, save_result

RANKS = 2
RUNS = {"ddp": "plain DDP", "reordered": "plain DDP, another data order", "int8": '`"int8"`', "sqrt8": '`"sqrt8"`'}
"""The title of each run. The first is the reference."""


def measure_distance(model: nn.Module, weights: dict[str, Tensor]) -> float:
    """Return the Euclidean distance between the parameters of `model` and `weights`."""
    squares = [(param.detach() - weights[name]).square().sum().item() for name, param in model.named_parameters()]
    return math.sqrt(sum(squares))


def train(run: str, steps: int, reference_path: str) -> dict[str, Any]:
    """Train on this rank. The run "ddp" writes its weights to `reference_path`, and the others read them."""
    training, held_out = load_sequences()
    training = training[: steps * RANKS]
    if run == "reordered":
        training = training[torch.randperm(len(training), generator=torch.Generator().manual_seed(1))]
    model = load_model()
    ddp, optimizer = set_up(model, "ddp" if run == "reordered" else run)
    result = {"steps": steps}
    if run == "ddp":
        result["initial_loss"] = evaluate(model, held_out)
    for batch in training[dist.get_rank() :: RANKS].split(1):
        take_step(ddp, optimizer, batch)
    result["loss"] = evaluate(model, held_out)
    if dist.get_rank() == 0:
        if run == "ddp":
            torch.save(model.state_dict(), reference_path)
        reference = torch.load(reference_path, mmap=True)
        result["distance"] = measure_distance(model, reference) / measure_distance(load_model(), reference)
    return result


def format_table(results: dict[str, Any]) -> str:
    """Return a Markdown table with a row for each run."""
    lines = ["| Run | Held-out loss | Distance from DDP's weights |", "|:--|--:|--:|"]
    for run, title in RUNS.items():
        lines.append(f"| {title} | {results[run]['loss']:.4f} | {100 * results[run]['distance']:.1f} % |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--save", action="store_true", help="update results/finetune_distance.json")
    args = parser.parse_args()
    download_model()
    max_steps = len(load_sequences()[0]) // RANKS
    if not 1 <= args.steps <= max_steps:
        parser.error(f"--steps must be from 1 to {max_steps}, which is one pass over the text")
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        for run in RUNS:
            results[run] = launch(train, run, args.steps, str(Path(folder, "ddp.pt")), ranks=RANKS, pins=False)
            print(run, results[run], flush=True)
            if args.save:
                save_result("finetune_distance", run, results[run])
    print(format_table(results))
