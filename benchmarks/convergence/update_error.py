"""Measure the error that codecs cause in AdamW's and Muon's updates, on four pretrained models and 8 simulated ranks.

In each step, each rank draws one of the gradients of `sampled_gradients`. AdamW runs on sampled blocks, which are
weighted to estimate the error of the whole model. Muon runs on a few whole matrices.

All ranks draw from the same batches there, which hides a codec's bias. The part "classes" shows it, on the task of
`different_classes` at its trained weights.
"""

from __future__ import annotations

import argparse
import functools
import math
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

import ptcollect as pc
from benchmarks.convergence import different_classes
from benchmarks.convergence.sampled_gradients import BATCHES, MODELS, Sample, sample_gradients
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result

RANKS = 8
STEPS = 32
WARMUP = 16
BIAS_STEPS = 100  # their mean keeps a tenth of an unbiased error
ADAMW = functools.partial(torch.optim.AdamW, fused=True)

PLAIN = "chain(bucketize(), compress({}), average())"
FEEDBACK = "chain(error_feedback(), bucketize(), compress({}), average())"
CODECS = ("bf16", "fp16", "sqrt8", "fp8", "int8", "sqrt5", "sqrt4", "int4", 'fp4("e3m0", block=32)', "rotated", "fp4")
COARSE_CODECS = ("int2", "ternary", "sign", "topk", "randk")
MAIN = {f"`'{name}'`" if '"' in name else f'`"{name}"`': name for name in CODECS + COARSE_CODECS}
MUON = {
    "all-reduce in bf16": 'chain(bucketize(), compress("bf16"), all_reduce())',  # as torch's bf16 hook
    '`"sqrt8"`': "sqrt8",
    '`"fp8"`': "fp8",
    '`"int8"`': "int8",
    '`"sqrt4"`': "sqrt4",
}
EIGHT_BITS = {
    "`sqrt8(block=128)`": PLAIN.format("sqrt8(block=128)"),
    "`sqrt8()` with feedback": FEEDBACK.format("sqrt8()"),
    "`sqrt8()` with `ring_reduce()`": 'chain(bucketize(), compress("sqrt8"), ring_reduce())',
    "`fp8()`": PLAIN.format("fp8()"),
    "`int8()`": PLAIN.format("int8()"),
}
FOUR_BITS = {
    "`sqrt4()` with feedback": FEEDBACK.format("sqrt4()"),
    "`int4()`": PLAIN.format("int4()"),
    "`rotated()`": PLAIN.format("rotated()"),
    "`fp4()`": PLAIN.format("fp4()"),
    "`fp4(block=32)`": PLAIN.format("fp4(block=32)"),
    "`fp4(block=32)` with feedback": FEEDBACK.format("fp4(block=32)"),
    '`fp4("e3m0", block=32)`': PLAIN.format('fp4("e3m0", block=32)'),
}
PIPELINES = MAIN | MUON | EIGHT_BITS | FOUR_BITS
CENTERED = {f'`"{name}"`, gradients of zero mean': name for name in ("sqrt8", "sqrt4")}


def draw_steps(grads: dict[str, Tensor], seed: int) -> list[list[dict[str, Tensor]]]:
    """Return a dict of gradients for each step and rank, drawn with replacement from the batches stacked in `grads`."""
    batches = torch.randint(BATCHES, (STEPS, RANKS), generator=torch.Generator().manual_seed(seed))
    return [[{path: rows[batch].clone() for path, rows in grads.items()} for batch in step] for step in batches]


def sum_squared_updates(steps: list[list[dict[str, Tensor]]], path: str) -> float:
    """Sum the squared norms of AdamW's updates to parameter `path`, without compression and excluding warm-up steps."""
    update = torch.zeros_like(steps[0][0][path])
    optimizer = ADAMW([update])
    squares = []
    for trees in steps:
        update.zero_()
        update.grad = sum(tree[path] for tree in trees) / len(trees)
        optimizer.step()
        squares.append(update.square().sum().item())
    return sum(squares[WARMUP:])


def measure_adamw(pipelines: dict[str, str], sample: Sample, seed: int) -> dict[str, dict[str, float]]:
    """Return each pipeline's bits sent per element, and the relative error it causes in the model's AdamW updates."""
    steps = draw_steps(sample["blocks"], seed)
    shares = {kind: weight * sum_squared_updates(steps, kind) for kind, weight in sample["weights"].items()}
    dense_bytes = pc.simulate("dense", steps[0], backend="nccl").bytes[0]
    results = {}
    for title, pipeline in pipelines.items():
        errors = pc.testing.measure_update_error(pipeline, steps, ADAMW, warmup=WARMUP)
        squared_error = sum(share * errors[kind] ** 2 for kind, share in shares.items())
        results[title] = {
            "bits": 32 * pc.simulate(pipeline, steps[0], backend="nccl").bytes[0] / dense_bytes,
            "error": math.sqrt(squared_error / sum(shares.values())),
        }
    return results


def center_sample(sample: Sample) -> Sample:
    """Return gradient samples with zero mean, to imitate training near a minimum.

    The result holds every second batch of `sample`, together with the negatives of those batches. Their rounding errors
    are opposite too, so these gradients cannot show a bias; see `measure_classes`.
    """
    # Subtracting the mean of so few batches would leave the mean of their rounding errors as a false signal.
    return sample | {"blocks": {kind: torch.cat([rows[::2], -rows[::2]]) for kind, rows in sample["blocks"].items()}}


def measure_bias(pipeline: str, steps: list[list[Tensor]]) -> float:
    """Return the size of the error's mean over the steps, relative to that of one step's exact gradient."""
    exact, results, states = torch.stack([torch.stack(grads).mean(0) for grads in steps]), [], None
    for grads in steps:
        run = pc.simulate(pipeline, grads, states, backend="nccl")
        states = run.states
        results.append(run.trees[0])
    bias = (torch.stack(results) - exact).mean(0)
    return (bias.square().mean() / exact.square().mean()).sqrt().item()


def measure_classes(seed: int, *, shuffled: bool) -> dict[str, dict[str, float]]:
    """Return each pipeline's error in AdamW's update and its bias, for ranks that keep their own images."""
    task = different_classes.DigitsTask(seed, shuffled=shuffled)
    different_classes.train([task], "dense", different_classes.STEPS)
    steps = [task.compute_gradients() for _ in range(BIAS_STEPS)]
    results = {}
    for title, pipeline in different_classes.PIPELINES.items():
        (error,) = pc.testing.measure_update_error(pipeline, steps[:STEPS], ADAMW, warmup=WARMUP).values()
        results[title] = {"error": error, "bias": measure_bias(pipeline, steps)}
    return results


class Float32Products(TorchFunctionMode):
    """Multiply bfloat16 matrices in float32 and round the result, which is faster on CPUs without bfloat16 units."""

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in (Tensor.matmul, torch.addmm) and args[0].dtype == torch.bfloat16:
            return func(*(matrix.float() for matrix in args), **kwargs).bfloat16()
        return func(*args, **kwargs)


def measure_muon(sample: Sample, seed: int) -> dict[str, dict[str, float]]:
    """Return the error that each compression pipeline in `MUON` causes in Muon's update of each sampled matrix."""
    results = {path: {} for path in sample["matrices"]}
    for path, grads in sample["matrices"].items():
        steps = draw_steps({path: grads}, seed)
        for title, pipeline in MUON.items():
            with Float32Products():
                errors = pc.testing.measure_update_error(pipeline, steps, torch.optim.Muon, warmup=WARMUP)
            results[path][title] = errors[path]
    return results


def load_sample(model: str, seed: int, cache: Path | None) -> Sample:
    """Sample the gradients of `model`, or read them from the folder `cache`."""
    if cache is None:
        return sample_gradients(model, seed)
    path = cache / f"{model}-{seed}.pt"
    if not path.exists():
        cache.mkdir(parents=True, exist_ok=True)
        torch.save(sample_gradients(model, seed), path)
    return torch.load(path)


def count_state_bytes(pipeline: str) -> int:
    """Return the bytes of state that `pipeline` keeps per element."""
    param = torch.zeros(4096)
    state = pc.simulate(pipeline, [param, param]).states[0]
    return sum(leaf.nbytes for leaf in tree_leaves(state) if isinstance(leaf, Tensor)) // param.numel()


def format_adamw_table(results: dict[str, Any], pipelines: dict[str, str]) -> str:
    """Return a Markdown table with a row for each pipeline and a column for each model."""
    lines = [
        f"| Pipeline | Bytes sent | Bytes of state | {' | '.join(results)} |",
        "|:--|--:|--:|" + "--:|" * len(results),
    ]
    for title, pipeline in pipelines.items():
        if any(title not in result["adamw"] for result in results.values()):
            raise ValueError(
                f"benchmarks/results/update_error.json has no result for {title}; run python -m benchmarks "
                "update_error --save, which downloads four models, or remove it from "
                "benchmarks/convergence/update_error.py"
            )
        entries = [result["adamw"][title] for result in results.values()]
        errors = " | ".join(f"{100 * entry['error']:.1f} %" for entry in entries)
        lines.append(f"| {title} | {entries[0]['bits'] / 8:.2f} | {count_state_bytes(pipeline)} | {errors} |")
    return "\n".join(lines)


def format_muon_table(results: dict[str, Any]) -> str:
    """Return a Markdown table with a row for each matrix and a column for each pipeline."""
    lines = [f"| Matrix | {' | '.join(MUON)} |", "|:--|" + "--:|" * len(MUON)]
    for model, result in results.items():
        for path, errors in result["muon"].items():
            cells = " | ".join(f"{100 * errors[title]:.1f} %" for title in MUON)
            lines.append(f"| {model}, `{path.removesuffix('.weight')}` | {cells} |")
    return "\n".join(lines)


def format_classes_table(results: dict[str, Any]) -> str:
    """Return a Markdown table with a row for each pipeline, and the error and the bias for each layout of the data."""
    columns = list(product(different_classes.LAYOUTS, ("error", "bias")))
    rows = (
        [title, *(f"{100 * results[layout]['pipelines'][title][measure]:.1f} %" for layout, measure in columns)]
        for title in different_classes.PIPELINES
    )
    return table(["Pipeline", *(f"{layout}, {measure}" for layout, measure in columns)], rows)


def report_classes(args: argparse.Namespace) -> None:
    results = {}
    for layout, shuffled in different_classes.LAYOUTS.items():
        results[layout] = {"seed": args.seed, "pipelines": measure_classes(args.seed, shuffled=shuffled)}
        if args.save:
            save_result("update_error_classes", layout, results[layout])
    print(format_classes_table(results))


def report_models(args: argparse.Namespace) -> None:
    results = {}
    for model in args.models:
        sample = load_sample(model, args.seed, args.cache)
        centered = measure_adamw(CENTERED, center_sample(sample), args.seed)
        results[model] = {
            "seed": args.seed,
            "adamw": measure_adamw(PIPELINES, sample, args.seed) | centered,
            "muon": measure_muon(sample, args.seed),
        }
        if args.save:
            save_result("update_error", model, results[model])
    for pipelines in (MAIN, EIGHT_BITS, FOUR_BITS, CENTERED):
        print(format_adamw_table(results, pipelines), end="\n\n")
    print(format_muon_table(results), end="\n\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=("models", "classes"), default=("models", "classes"))
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--seed", type=int, default=0, help="selects the batches, the blocks and the ranks' draws")
    parser.add_argument("--cache", type=Path, help="a folder that keeps the sampled gradients between runs")
    parser.add_argument("--save", action="store_true", help="update results/update_error*.json")
    args = parser.parse_args()
    if "models" in args.only:
        report_models(args)
    if "classes" in args.only:
        report_classes(args)
