"""Count the further steps that codecs need to reach the loss of uncompressed training, under AdamW and Muon.

A small Llama is trained from scratch on the words of Python's standard library, on 4 simulated ranks. The runs of one
seed have the same initial weights and batches, and see no sequence twice. The learning rate stays constant after its
warm-up, so that a run can continue until it reaches the target. In place of a decay, a moving average of the weights is
evaluated. All runs together take about an hour of one core, which need not be idle.
"""

from __future__ import annotations

import argparse
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from statistics import mean
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import ptcollect as pc
from benchmarks.convergence.transformer_task import sources
from benchmarks.convergence.update_error import Float32Products
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result

PIPELINES = ("bf16", "sqrt8", "sqrt4", "int4")
OPTIMIZERS = ("AdamW", "Muon")
RANKS = 4
SEQUENCES = 4  # of a rank in a step
LENGTH = 64
VOCABULARY = 2048
HELD_OUT = 256  # sequences
WARMUP = 50
DENSE_STEPS = 600
EVALUATED_STEPS = range(540, 901, 20)


def load_sequences() -> Tensor:
    """Return the text as rows of tokens. Rare words share token 0."""
    words = re.findall(rb"[A-Za-z]+|\S|\n", sources()["train"].numpy().tobytes())
    tokens = {word: index for index, (word, _) in enumerate(Counter(words).most_common(VOCABULARY - 1), 1)}
    return torch.tensor([tokens.get(word, 0) for word in words]).unfold(0, LENGTH, LENGTH)


def build_model() -> nn.Module:
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 128, "intermediate_size": 384, "num_hidden_layers": 2, "num_attention_heads": 4}
    return LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, use_cache=False, **sizes))


def build_optimizers(model: nn.Module, name: str) -> list[torch.optim.Optimizer]:
    """Build AdamW for all parameters or, for ``"Muon"``, Muon for the layers' matrices and AdamW for the rest."""
    matrices, others = [], []
    for path, param in model.named_parameters():
        uses_muon = name == "Muon" and ".layers." in path and param.ndim == 2
        (matrices if uses_muon else others).append(param)
    adamw = torch.optim.AdamW(others, 0.002, betas=(0.9, 0.95), fused=True)
    return [adamw, torch.optim.Muon(matrices, 0.01)] if matrices else [adamw]


def train(pipeline: str, optimizer_name: str, seed: int, sequences: Tensor) -> Iterator[tuple[int, float]]:
    """Yield each of `EVALUATED_STEPS` with its held-out loss."""
    torch.manual_seed(seed)
    held_out, training = sequences[torch.randperm(len(sequences))].tensor_split([HELD_OUT])
    model = build_model()
    averaged = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.97))
    optimizers = build_optimizers(model, optimizer_name)
    schedulers = [torch.optim.lr_scheduler.LinearLR(each, 1 / WARMUP, total_iters=WARMUP) for each in optimizers]
    params, states = list(model.parameters()), None
    for step, batch in enumerate(training.split(RANKS * SEQUENCES)[: EVALUATED_STEPS[-1]], 1):
        grads = [torch.autograd.grad(model(part, labels=part).loss, params) for part in batch.chunk(RANKS)]
        run = pc.simulate(pipeline, grads, states, backend="nccl")
        states = run.states
        for param, grad in zip(params, run.trees[0], strict=True):
            param.grad = grad
        nn.utils.clip_grad_norm_(params, 1.0)
        with Float32Products():
            for each in (*optimizers, *schedulers):
                each.step()
        averaged.update_parameters(model)
        if step in EVALUATED_STEPS:
            yield step, evaluate(averaged, held_out)


@torch.no_grad()
def evaluate(model: nn.Module, held_out: Tensor) -> float:
    return mean(model(part, labels=part).loss.item() for part in held_out.split(8))


def find_crossing(curve: Iterable[tuple[int, float]], target: float) -> float:
    """Return the step at which the loss falls to `target`, interpolated between two evaluations."""
    points = iter(curve)
    previous_step, previous_loss = next(points)
    for step, loss in points:
        if loss <= target < previous_loss:
            return step - (step - previous_step) * (target - loss) / (previous_loss - loss)
        previous_step, previous_loss = step, loss
    raise ValueError(f"the loss does not cross {target:.4f} between two evaluations; widen EVALUATED_STEPS")


def measure_seed(optimizer: str, seed: int, sequences: Tensor) -> dict[str, Any]:
    """Return the loss after `DENSE_STEPS` uncompressed steps, and how many steps each pipeline needs for that loss."""
    target = next(loss for step, loss in train("dense", optimizer, seed, sequences) if step == DENSE_STEPS)
    steps = {name: find_crossing(train(name, optimizer, seed, sequences), target) for name in PIPELINES}
    return {"optimizer": optimizer, "dense_loss": target, "steps": steps}


def format_table(results: dict[str, Any]) -> str:
    """Format a table of each codec's extra steps in percent, with the mean and range over the seeds."""
    rows = []
    for name in PIPELINES:
        cells = []
        for optimizer in OPTIMIZERS:
            runs = [run for run in results.values() if run["optimizer"] == optimizer]
            extra = [100 * (run["steps"][name] / DENSE_STEPS - 1) for run in runs]
            cells.append(f"{mean(extra):+.1f} % ({min(extra):+.1f} to {max(extra):+.1f})")
        rows.append([f'`"{name}"`', *cells])
    return table(["Further steps to the dense loss", *OPTIMIZERS], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--save", action="store_true", help="update results/further_steps.json")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    sequences, results = load_sequences(), {}
    for seed in args.seeds:
        for optimizer in OPTIMIZERS:
            key = f"{optimizer}, seed {seed}"
            results[key] = measure_seed(optimizer, seed, sequences)
            print(key, results[key], flush=True)
            if args.save:
                save_result("further_steps", key, results[key])
    print(format_table(results))
