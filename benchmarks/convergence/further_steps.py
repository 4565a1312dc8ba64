"""Count the further steps that codecs need to reach the loss of uncompressed training, under AdamW, Muon and SGD.

A small Llama is trained from scratch on the words of Python's standard library, on 4 simulated ranks. The runs of one
seed have the same initial weights and batches, and see no sequence twice. The learning rate stays constant after its
warm-up, so that a run can continue until it reaches the target. In place of a decay, a moving average of the weights is
evaluated. All runs together take about four hours of one core, which need not be idle.

Those ranks draw from the same text, which hides a codec's bias. The study "classes" has the model and the ranks of
`different_classes` instead, and "SGD" trains a convolutional net on the same digits. Both read the loss on the training
images: they see each image many times, so their held-out loss stops falling, and then tells nothing about steps.
"""

from __future__ import annotations

import argparse
import functools
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from statistics import mean, stdev
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import ptcollect as pc
from benchmarks.convergence.different_classes import SQRT4_WITH_FEEDBACK, DigitsTask
from benchmarks.convergence.transformer_task import sources
from benchmarks.convergence.update_error import Float32Products
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result

PIPELINES = ("bf16", "sqrt8", "sqrt5", "sqrt4", "int4")
WITH_FEEDBACK = {
    f'chain(error_feedback(), bucketize(), compress("{codec}"), average())': f'`"{codec}"` with error feedback'
    for codec in ("sqrt8", "sqrt4")
}
RANKS = 4
SEQUENCES = 4  # of a rank in a step
LENGTH = 64
IMAGES = 16  # of a rank in a step
HELD_OUT = 256  # sequences
WARMUP = 50


@dataclass(frozen=True)
class Study:
    """A model, an optimizer, and the pipelines that are compared on them."""

    title: str
    optimizer: str
    pipelines: tuple[str, ...] = PIPELINES
    width: int = 128
    vocabulary: int = 2048
    dense_steps: int = 600
    seeds: int = 5
    task: str = "text"
    """A key of `TASKS`."""

    @property
    def evaluated_steps(self) -> range:
        return range(self.dense_steps * 9 // 10, self.dense_steps * 3 // 2 + 1, 20)


STUDIES = {
    "AdamW": Study("AdamW, 0.95M", "AdamW"),
    "Muon": Study("Muon, 0.95M", "Muon"),
    # A smaller model affords the seeds that a standard error of 0.6 % needs.
    "AdamW-small": Study("AdamW, 0.17M", "AdamW", ("sqrt5",), width=64, vocabulary=512, dense_steps=400, seeds=8),
    "Muon-small": Study(
        "Muon, 0.17M",
        "Muon",
        pipelines=("bf16", "sqrt8", "sqrt5", "sqrt4", *WITH_FEEDBACK),
        width=64,
        vocabulary=512,
        dense_steps=400,
        seeds=16,
    ),
    "SGD": Study("SGD, convolutions", "SGD", ("sqrt8", "sqrt5", "sqrt4"), dense_steps=400, seeds=10, task="images"),
    "classes": Study(
        "AdamW, a class per rank", "AdamW", ("sqrt8", "sqrt5", "sqrt4", SQRT4_WITH_FEEDBACK), seeds=10, task="classes"
    ),
}


@functools.cache
def load_sequences(vocabulary: int) -> Tensor:
    """Return the text as rows of tokens. Rare words share token 0."""
    words = re.findall(rb"[A-Za-z]+|\S|\n", sources()["train"].numpy().tobytes())
    tokens = {word: index for index, (word, _) in enumerate(Counter(words).most_common(vocabulary - 1), 1)}
    return torch.tensor([tokens.get(word, 0) for word in words]).unfold(0, LENGTH, LENGTH)


def build_model(study: Study) -> nn.Module:
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"vocab_size": study.vocabulary, "hidden_size": study.width, "intermediate_size": 3 * study.width}
    return LlamaForCausalLM(LlamaConfig(num_hidden_layers=2, num_attention_heads=4, use_cache=False, **sizes))


def build_optimizers(model: nn.Module, name: str) -> list[torch.optim.Optimizer]:
    """Build the optimizer `name`. Muon gets only the layers' matrices, and AdamW the rest."""
    if name == "SGD":
        return [torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)]
    matrices, others = [], []
    for path, param in model.named_parameters():
        uses_muon = name == "Muon" and ".layers." in path and param.ndim == 2
        (matrices if uses_muon else others).append(param)
    adamw = torch.optim.AdamW(others, 0.002, betas=(0.9, 0.95), fused=True)
    return [adamw, torch.optim.Muon(matrices, 0.01)] if matrices else [adamw]


class TextTask:
    """The Llama and its text, with the methods of `DigitsTask`."""

    def __init__(self, study: Study, seed: int) -> None:
        sequences = load_sequences(study.vocabulary)
        torch.manual_seed(seed)
        self.held_out, training = sequences[torch.randperm(len(sequences))].tensor_split([HELD_OUT])
        self.batches = iter(training.split(RANKS * SEQUENCES))
        self.model = build_model(study)

    def compute_losses(self) -> Iterator[Tensor]:
        """Yield each rank's loss on its next batch."""
        for part in next(self.batches).chunk(RANKS):
            yield self.model(part, labels=part).loss

    def evaluate(self, model: nn.Module) -> float:
        return evaluate(model, self.held_out)


class ClassesTask(DigitsTask):
    """The task of `different_classes`, which is evaluated on its training images."""

    def __init__(self, study: Study, seed: int) -> None:
        super().__init__(seed, shuffled=False)

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> float:
        return mean(self.compute_loss(model, rows).item() for rows in self.rows_by_rank)


class ImageTask:
    """A convolutional net of 56,000 parameters on the digits, with the methods of `DigitsTask`."""

    def __init__(self, study: Study, seed: int) -> None:
        from sklearn.datasets import load_digits

        digits = load_digits()
        self.images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 8 - 1
        self.labels = torch.tensor(digits.target)
        torch.manual_seed(seed)
        self.model = nn.Sequential(
            *(nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.Conv2d(64, 64, 3), nn.ReLU()),
            *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)),
        )

    def compute_losses(self) -> Iterator[Tensor]:
        """Yield each rank's loss on its next batch."""
        for rows in torch.randint(len(self.labels), (RANKS, IMAGES)):
            yield F.cross_entropy(self.model(self.images[rows]), self.labels[rows], label_smoothing=0.1)

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> float:
        return F.cross_entropy(model(self.images), self.labels, label_smoothing=0.1).item()


TASKS: dict[str, Callable[[Study, int], Any]] = {"text": TextTask, "images": ImageTask, "classes": ClassesTask}


def train(pipeline: str, study: Study, seed: int) -> Iterator[tuple[int, float]]:
    """Yield each evaluated step with its loss."""
    task = TASKS[study.task](study, seed)
    model = task.model
    averaged = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.97))
    optimizers = build_optimizers(model, study.optimizer)
    schedulers = [torch.optim.lr_scheduler.LinearLR(each, 1 / WARMUP, total_iters=WARMUP) for each in optimizers]
    params, states = list(model.parameters()), None
    for step in range(1, study.evaluated_steps[-1] + 1):
        grads = [torch.autograd.grad(loss, params) for loss in task.compute_losses()]
        run = pc.simulate(pipeline, grads, states, backend="nccl")
        states = run.states
        for param, grad in zip(params, run.trees[0], strict=True):
            param.grad = grad
        nn.utils.clip_grad_norm_(params, 1.0)
        with Float32Products():
            for each in (*optimizers, *schedulers):
                each.step()
        averaged.update_parameters(model)
        if step in study.evaluated_steps:
            yield step, task.evaluate(averaged)


@torch.no_grad()
def evaluate(model: nn.Module, held_out: Tensor) -> float:
    return mean(model(part, labels=part).loss.item() for part in held_out.split(8))


def find_crossing(curve: Iterable[tuple[int, float]], target: float) -> float | None:
    """Return the step at which the loss falls to `target`, interpolated between two evaluations, or else None."""
    points = iter(curve)
    previous_step, previous_loss = next(points)
    if previous_loss <= target:
        raise ValueError(f"the loss does not cross {target:.4f} between two evaluations; widen evaluated_steps")
    for step, loss in points:
        if loss <= target:
            return step - (step - previous_step) * (target - loss) / (previous_loss - loss)
        previous_step, previous_loss = step, loss
    return None


def measure_seed(study: Study, seed: int) -> dict[str, Any]:
    """Return the loss at the end of the uncompressed run, and how many steps each pipeline needs for that loss."""
    target = next(loss for step, loss in train("dense", study, seed) if step == study.dense_steps)
    steps = {name: find_crossing(train(name, study, seed), target) for name in study.pipelines}
    return {"optimizer": study.optimizer, "dense_loss": target, "steps": steps}


def format_further_steps(results: dict[str, Any], study_name: str, pipeline: str) -> str:
    """Format the further steps of `pipeline` in percent, over the seeds of a study that have run it."""
    study = STUDIES[study_name]
    runs = [run["steps"] for key, run in results.items() if key.startswith(f"{study_name}, ")]
    counts = [steps[pipeline] for steps in runs if pipeline in steps]
    if None in counts:
        limit = 100 * (study.evaluated_steps[-1] / study.dense_steps - 1)
        return f"over {limit:+.0f} % ({counts.count(None)} of {len(counts)})"
    return format_mean([100 * (count / study.dense_steps - 1) for count in counts])


def format_mean(percentages: list[float]) -> str:
    """Format the mean with its standard error, which needs two values, and the number of values."""
    if len(percentages) < 2:
        return ""
    return f"{mean(percentages):+.1f} ± {stdev(percentages) / len(percentages) ** 0.5:.1f} % ({len(percentages)})"


def format_table(results: dict[str, Any]) -> str:
    """Format a table of each pipeline's further steps, with a column for each study."""
    rows = []
    for pipeline in (*PIPELINES, *WITH_FEEDBACK):
        cells = [format_further_steps(results, name, pipeline) for name in STUDIES]
        rows.append([WITH_FEEDBACK.get(pipeline, f'`"{pipeline}"`'), *cells])
    return table(["Further steps to the dense loss", *(study.title for study in STUDIES.values())], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--studies", nargs="+", choices=STUDIES, default=list(STUDIES))
    parser.add_argument("--seeds", nargs="+", type=int, help="default: those of the published table")
    parser.add_argument("--pipelines", nargs="+", help="default: all of the study")
    parser.add_argument("--save", action="store_true", help="update results/further_steps.json")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    results = {}
    for name in args.studies:
        study = replace(STUDIES[name], pipelines=args.pipelines or STUDIES[name].pipelines)
        for seed in args.seeds or range(study.seeds):
            # Some pipelines get their own entry, so that the others keep theirs, with their own dense run.
            key = ", ".join([name, f"seed {seed}", *(args.pipelines or ())])
            results[key] = measure_seed(study, seed)
            print(key, results[key], flush=True)
            if args.save:
                save_result("further_steps", key, results[key])
    print(format_table(results))
