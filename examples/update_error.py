"""Print the error that pipelines cause in AdamW's update of each parameter of a causal language model.

    python examples/update_error.py
    python examples/update_error.py sqrt8 "fp4(block=32)" --model HuggingFaceTB/SmolLM2-135M --text book.txt

It runs in one process, on a GPU if there is one. To save memory, it keeps a sample of the rows of each gradient. That
suits casts and quantizers, but not low_rank or topk, which need whole matrices. Needs `pip install transformers`.
"""

from __future__ import annotations

import argparse
import math
import sys
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import ptcollect as pc

WARMUP = 16  # steps
LENGTH = 64  # tokens per rank and step
SAMPLE_SIZE = 65536  # elements per parameter, approximately


def parse_arguments() -> argparse.Namespace:
    """Read the command line, and report mistakes before the model is downloaded."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pipelines", nargs="*", default=["bf16", "sqrt8", "int8"], help="default: bf16 sqrt8 int8")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or folder (default: %(default)s)")
    parser.add_argument("--text", type=Path, help="a UTF-8 file (default: Python's language reference)")
    parser.add_argument("--ranks", type=int, default=2, help="simulated ranks (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=20, help=f"including {WARMUP} of warm-up (default: %(default)s)")
    args = parser.parse_args()
    if args.ranks < 2 or args.steps <= WARMUP:
        parser.error(f"--ranks must be at least 2, and --steps at least {WARMUP + 1}")
    try:
        args.text = args.text.read_text(encoding="utf-8") if args.text else " ".join(" ".join(topics.values()).split())
        for pipeline in args.pipelines:
            pc.parse(pipeline)
    except (OSError, TypeError, ValueError, pc.PipelineError) as error:
        parser.error(str(error))
    return args


def sample_gradients(model: torch.nn.Module, tokens: torch.Tensor) -> dict[str, torch.Tensor | None]:
    """Return evenly spaced rows of each parameter's gradient, for a random passage of `tokens`."""
    start = torch.randint(len(tokens) - LENGTH, ()).item()
    batch = tokens[None, start : start + LENGTH]
    model.zero_grad()
    model(batch, labels=batch).loss.backward()
    samples = {}
    for name, param in model.named_parameters():
        stride = math.ceil(param.numel() / SAMPLE_SIZE)
        samples[name] = None if param.grad is None else torch.atleast_1d(param.grad)[::stride].clone()
    return samples


def print_table(errors: dict[str, dict[str, float]]) -> None:
    """Print a column for each pipeline and a row for each parameter."""
    widths = {pipeline: max(len(pipeline), 7) for pipeline in errors}
    print("Error of AdamW's update, in %")
    print(*(pipeline.rjust(width) for pipeline, width in widths.items()), "parameter", sep="  ")
    for name in next(iter(errors.values())):
        cells = [f"{100 * errors[pipeline][name]:{width}.2f}" for pipeline, width in widths.items()]
        print(*cells, name, sep="  ")


def main() -> None:
    """Compute the gradients once, at fixed weights, and measure each pipeline on them."""
    args = parse_arguments()
    device = "cuda" if torch.cuda.is_available() else "cpu"
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    tokens = torch.tensor(tokenizer(args.text, verbose=False)["input_ids"], device=device)
    if len(tokens) <= LENGTH:
        sys.exit(f"--text: expected more than {LENGTH} tokens, got {len(tokens)}; use a longer text")
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32).to(device)

    print(f"Computing the gradients of {args.steps} steps on {args.ranks} ranks", flush=True)
    torch.manual_seed(0)
    steps = [[sample_gradients(model, tokens) for _ in range(args.ranks)] for _ in range(args.steps)]
    errors = {}
    for pipeline in args.pipelines:
        errors[pipeline] = pc.testing.measure_update_error(pipeline, steps, torch.optim.AdamW, warmup=WARMUP)
    print_table(errors)


if __name__ == "__main__":
    main()
