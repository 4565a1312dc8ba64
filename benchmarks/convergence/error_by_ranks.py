"""Measure how the error of the mean gradient changes from 2 to 256 simulated ranks, on three pretrained models.

Each rank has the gradient of its own batch, as in `sampled_gradients`. A leaf is a sample of blocks from one weight
matrix or filter. Its error is the norm of the difference from the float64 mean, relative to the norm of that mean.
The ring rounds each partial sum to bfloat16, as NCCL's ring does for bfloat16 tensors.
"""

from __future__ import annotations

import argparse
from statistics import median
from typing import Any

import torch
from torch import Tensor, nn

import ptcollect as pc
from benchmarks.convergence.sampled_gradients import BLOCK, load_model_and_losses
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result

MODELS = ("distilgpt2", "t5-small", "ResNet-18")
WORLD_SIZES = (2, 8, 64, 256)
PIPELINES = {
    '`"sqrt8"`': "sqrt8",
    '`"sqrt5"`': "sqrt5",
    '`"sqrt4"`': "sqrt4",
    "a ring in bf16": 'chain(bucketize(), compress("bf16"), ring_reduce())',
}
LEAVES, BLOCKS = 7, 16  # per model, and per leaf


def choose_leaves(model: nn.Module, generator: torch.Generator) -> dict[str, nn.Parameter]:
    """Return random matrices and filters. Embeddings are left out, because a batch uses few of their rows."""
    embeddings = {module.weight for module in model.modules() if isinstance(module, nn.Embedding)}
    matrices = {path: param for path, param in model.named_parameters() if param.ndim > 1 and param not in embeddings}
    paths = list(matrices)
    return {paths[index]: matrices[paths[index]] for index in torch.randperm(len(paths), generator=generator)[:LEAVES]}


def sample_trees(name: str, ranks: int, seed: int) -> list[dict[str, Tensor]]:
    """Return each rank's gradient of the model `name`, at the same random blocks."""
    generator = torch.Generator().manual_seed(seed)
    model, losses = load_model_and_losses(name, generator, ranks)
    leaves = choose_leaves(model, generator)
    blocks = [torch.randperm(param.numel() // BLOCK, generator=generator)[:BLOCKS] for param in leaves.values()]
    indices = [(BLOCK * chosen[:, None] + torch.arange(BLOCK)).flatten() for chosen in blocks]
    trees = []
    for loss in losses:
        grads = torch.autograd.grad(loss, list(leaves.values()))
        trees.append({f"{name}, {path}": grad.take(at) for path, grad, at in zip(leaves, grads, indices, strict=True)})
    return trees


def measure_errors(pipeline: str, trees: list[dict[str, Tensor]]) -> dict[str, float]:
    """Return the relative error of each leaf's mean."""
    result = pc.simulate(pipeline, trees, backend="nccl", check="off").trees[0]
    exact = {path: torch.stack([tree[path] for tree in trees]).double().mean(0) for path in result}
    return {path: ((result[path] - mean).norm() / mean.norm()).item() for path, mean in exact.items()}


def format_table(results: dict[str, Any]) -> str:
    """Format the median and the largest error of the leaves, with a column for each world size."""
    rows = []
    for title in PIPELINES:
        columns = (result["errors"][title].values() for result in results.values())
        rows.append([title, *(f"{100 * median(errors):.1f} % ({100 * max(errors):.1f})" for errors in columns)])
    return table(["Error of the median leaf (and the worst)", *results], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    parser.add_argument("--ranks", nargs="+", type=int, default=WORLD_SIZES)
    parser.add_argument("--seed", type=int, default=0, help="selects the batches, the leaves and the blocks")
    parser.add_argument("--save", action="store_true", help="update results/error_by_ranks.json")
    args = parser.parse_args()
    torch.set_num_threads(1)
    trees: list[dict[str, Tensor]] = [{} for _ in range(max(args.ranks))]
    for model in args.models:
        for tree, leaves in zip(trees, sample_trees(model, len(trees), args.seed), strict=True):
            tree.update(leaves)
    results = {}
    for ranks in args.ranks:
        key = f"{ranks} ranks"
        errors = {title: measure_errors(pipeline, trees[:ranks]) for title, pipeline in PIPELINES.items()}
        results[key] = {"seed": args.seed, "errors": errors}
        if args.save:
            save_result("error_by_ranks", key, results[key])
    print(format_table(results))
