"""Compare the losses of pipelines when each rank holds another class, which shows the bias of a codec.

Ten simulated ranks fit a linear head to the frozen features of facebook/dinov2-small, under AdamW with a cosine
schedule. The images are scikit-learn's copy of the UCI handwritten digits, by E. Alpaydin and C. Kaynak. A seed selects
the held-out images and the batches. Each rank's gradient stays large, and cancels only in the mean.
"""

from __future__ import annotations

import argparse
import functools
import math
from collections.abc import Iterator, Sequence
from itertools import product
from statistics import mean
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import ptcollect as pc
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result

RANKS = CLASSES = 10
IMAGES, HELD_OUT, BATCH_SIZE = 1200, 300, 64
STEPS, WARMUP, PEAK_RATE = 600, 20, 0.01
SEEDS = 5
SQRT4_WITH_FEEDBACK = 'chain(error_feedback(), bucketize(), compress("sqrt4"), average())'
PIPELINES = {
    '`"sqrt8"`': "sqrt8",
    '`"sqrt5"`': "sqrt5",
    '`"sqrt4"`': "sqrt4",
    '`"sqrt4"` with error feedback': SQRT4_WITH_FEEDBACK,
}
LAYOUTS = {"A class per rank": False, "Shuffled": True}
"""Whether the images are shuffled among the ranks, by the title of the column."""
DENSE, HALF = '`"dense"`', '`"dense"`, half the steps'


@functools.cache
@torch.no_grad()
def load_features() -> tuple[Tensor, Tensor]:
    """Return the features of the images, which are enlarged to 42 x 42, and their labels."""
    from sklearn.datasets import load_digits
    from transformers import AutoModel

    digits, backbone = load_digits(), AutoModel.from_pretrained("facebook/dinov2-small")
    images = torch.tensor(digits.images[:IMAGES], dtype=torch.float32).unsqueeze(1) / 8 - 1
    images = F.interpolate(images, 42, mode="bilinear").expand(-1, 3, -1, -1)
    features = torch.cat([backbone(batch).pooler_output for batch in images.split(100)])
    return features, torch.tensor(digits.target[:IMAGES])


class DigitsTask:
    """A linear head, the images of each rank, and the held-out images."""

    def __init__(self, seed: int, *, shuffled: bool) -> None:
        self.features, self.labels = load_features()
        self.generator = torch.Generator().manual_seed(seed)
        self.held_out, training = torch.randperm(len(self.labels), generator=self.generator).tensor_split([HELD_OUT])
        owners = torch.arange(len(training)) % RANKS if shuffled else self.labels[training]
        self.rows_by_rank = [training[owners == rank] for rank in range(RANKS)]
        self.model = nn.Linear(self.features.shape[1], CLASSES, bias=False)
        nn.init.zeros_(self.model.weight)

    def compute_loss(self, model: nn.Module, rows: Tensor) -> Tensor:
        return F.cross_entropy(model(self.features[rows]), self.labels[rows], label_smoothing=0.1)

    def compute_losses(self) -> Iterator[Tensor]:
        """Yield each rank's loss on its next batch."""
        for rows in self.rows_by_rank:
            yield self.compute_loss(self.model, rows[torch.randint(len(rows), (BATCH_SIZE,), generator=self.generator)])

    def compute_gradients(self) -> list[Tensor]:
        """Return each rank's gradient on its next batch."""
        return [torch.autograd.grad(loss, self.model.weight)[0] for loss in self.compute_losses()]

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> float:
        return self.compute_loss(model, self.held_out).item()


def train(tasks: Sequence[DigitsTask], pipeline: str, steps: int) -> list[float]:
    """Train each task's model, and return the held-out losses.

    To save time, the tasks share a simulation, as leaves of one tree. Their number moves the boundaries of the ranks'
    chunks, and so changes the rounding.
    """
    sync, states = pc.parse(pipeline), None
    weights = [task.model.weight for task in tasks]
    optimizer = torch.optim.AdamW(weights, fused=True)
    for step in range(steps):
        trees = list(zip(*(task.compute_gradients() for task in tasks), strict=True))
        run = pc.simulate(sync, trees, states, backend="nccl", check="off")
        states = run.states
        for weight, grad in zip(weights, run.trees[0], strict=True):
            weight.grad = grad
        decay = (1 + math.cos(math.pi * step / steps)) / 2
        optimizer.param_groups[0]["lr"] = PEAK_RATE * min((step + 1) / WARMUP, 1) * decay
        optimizer.step()
    return [task.evaluate(task.model) for task in tasks]


def measure_losses(seeds: Sequence[int]) -> dict[str, Any]:
    """Return the held-out losses by seed, layout and row of the table."""
    runs = {DENSE: ("dense", STEPS), HALF: ("dense", STEPS // 2)}
    runs |= {title: (pipeline, STEPS) for title, pipeline in PIPELINES.items()}
    cases = list(product(seeds, LAYOUTS))
    results: dict[str, Any] = {f"seed {seed}": {layout: {} for layout in LAYOUTS} for seed in seeds}
    for title, run in runs.items():
        tasks = [DigitsTask(seed, shuffled=LAYOUTS[layout]) for seed, layout in cases]
        for (seed, layout), loss in zip(cases, train(tasks, *run), strict=True):
            results[f"seed {seed}"][layout][title] = loss
    return results


def list_gaps(results: dict[str, Any], layout: str, title: str) -> list[float]:
    """Return the loss of the row `title` minus the dense loss, for each seed."""
    return [result[layout][title] - result[layout][DENSE] for result in results.values()]


def format_table(results: dict[str, Any]) -> str:
    rows = []
    for title in (HALF, *PIPELINES):
        columns = (list_gaps(results, layout, title) for layout in LAYOUTS)
        rows.append([title, *(f"{mean(gaps):+.4f} ({min(gaps):+.4f} to {max(gaps):+.4f})" for gaps in columns)])
    dense = mean(result[layout][DENSE] for result in results.values() for layout in LAYOUTS)
    note = f"Means and ranges of {len(results)} seeds. The dense loss is about {dense:.2f}."
    return f"{table(['Held-out loss above the dense loss', *LAYOUTS], rows)}\n\n{note}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=range(SEEDS))
    parser.add_argument("--save", action="store_true", help="update results/different_classes.json")
    args = parser.parse_args()
    torch.set_num_threads(1)
    results = measure_losses(args.seeds)
    if args.save:
        for key, result in results.items():
            save_result("different_classes", key, result)
    print(format_table(results))
