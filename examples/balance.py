"""Write a stage with `@pc.transform`, and print how it changes the error of two codecs on a causal language model.

    python examples/balance.py
    python examples/balance.py --model HuggingFaceTB/SmolLM2-135M --text book.txt

It simulates two ranks in one process, and keeps a sample of the rows of each gradient to save memory.
Needs `pip install transformers`.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Awaitable, Callable
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import ptcollect as pc

RANKS = 2
STEPS = 20  # of which measure_update_error takes 16 as warm-up
LENGTH = 64  # tokens per rank and step
ROWS = 64  # sampled from each matrix, approximately

Tree = dict[str, torch.Tensor]


@pc.transform(consensus=True, leafwise=True)
async def balance(
    tree: Tree, reduce: Callable[[Tree], Awaitable[Tree]], context: pc.Context, *, min_rows: int = 64
) -> Tree:
    """Divide each column of a matrix by its mean magnitude over all ranks, and multiply the result by it again.

    Then no outlier column sets the scale of a codec's blocks. It costs an all-reduce of one float32 per column.
    Do not combine it with `error_feedback`, because the factors change with each step.
    """
    matrices = {path: x for path, x in tree.items() if x.is_floating_point() and x.ndim > 1 and len(x) >= min_rows}
    if not matrices:
        return await reduce(tree)
    magnitudes = [x.abs().mean(0, dtype=torch.float32).flatten() for x in matrices.values()]
    means = await context.all_reduce(torch.cat(magnitudes) / context.size)
    scales = {
        path: mean.to(x.dtype).clamp(min=torch.finfo(x.dtype).tiny).view(x.shape[1:])
        for (path, x), mean in zip(matrices.items(), means.split([len(each) for each in magnitudes]), strict=True)
    }
    result = await reduce(tree | {path: tree[path] / scale for path, scale in scales.items()})
    return result | {path: result[path] * scale for path, scale in scales.items()}


def sample_gradients(model: torch.nn.Module, tokens: torch.Tensor) -> Tree:
    """Return evenly spaced rows of each matrix's gradient, for a random passage of `tokens`."""
    start = torch.randint(len(tokens) - LENGTH, ()).item()
    batch = tokens[None, start : start + LENGTH]
    model.zero_grad()
    model(batch, labels=batch).loss.backward()
    grads = {name: p.grad for name, p in model.named_parameters() if p.grad is not None and p.ndim > 1}
    return {name: grad[:: max(1, len(grad) // ROWS)].clone() for name, grad in grads.items()}


def main() -> None:
    """Compute the gradients once, at fixed weights, and measure each codec with and without `balance`."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or folder (default: %(default)s)")
    parser.add_argument("--text", type=Path, help="a UTF-8 file (default: Python's language reference)")
    args = parser.parse_args()
    text = args.text.read_text(encoding="utf-8") if args.text else " ".join(" ".join(topics.values()).split())
    device = "cuda" if torch.cuda.is_available() else "cpu"
    tokens = torch.tensor(AutoTokenizer.from_pretrained(args.model)(text, verbose=False)["input_ids"], device=device)
    if len(tokens) <= LENGTH:
        parser.error(f"--text: expected more than {LENGTH} tokens, got {len(tokens)}")
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32).to(device)

    print(f"Computing the gradients of {STEPS} steps on {RANKS} ranks", flush=True)
    torch.manual_seed(0)
    steps = [[sample_gradients(model, tokens) for _ in range(RANKS)] for _ in range(STEPS)]

    print("Error of AdamW's update in %, without -> with balance")
    print(f"codec  {'median matrix':>16}  {'worst matrix':>16}")
    for codec in ("sqrt8", "sqrt4"):
        plain, balanced = (
            pc.testing.measure_update_error(pipeline, steps, torch.optim.AdamW).values()
            for pipeline in (pc.parse(codec), pc.chain(balance(), pc.parse(codec)))
        )
        cells = [f"{100 * pick(plain):6.2f} -> {100 * pick(balanced):6.2f}" for pick in (statistics.median, max)]
        print(codec, *cells, sep="  ")


if __name__ == "__main__":
    main()
