"""Fine-tune distilbert/distilgpt2 under DDP on 2 ranks: step time, held-out loss and memory.

Pipelines run under `attach`. Shaped links need root. The text is Python's language reference, from `pydoc_data`.
"""

from __future__ import annotations

import argparse
import os
import time
from pydoc_data.topics import topics
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import ptcollect as pc
from benchmarks.harness.hooks import (
    RIVALS,
    launch,
    read_peak_bytes,
    reduce_max,
    reset_peak_bytes,
    save_result,
    wrap_in_ddp,
)

MODEL = "distilbert/distilgpt2"
DILOCO = 'chain(diloco({}, outer=sgd()), error_feedback(), bucketize(), compress("{}"), average())'
PIPELINES = {
    **{name: name for name in ("dense", "bf16", "sqrt8", "sqrt5", "sqrt4", "int8", "int4", "low_rank")},
    "ring": "dense",
    "diloco_int4": DILOCO.format(4, "int4"),
}
"""The text that `attach` gets for each contender that is not one of torch's."""
COMPARED = (*RIVALS, "dense", "sqrt8", "sqrt5", "sqrt4", "int8", "int4", "low_rank", "diloco_int4")
LENGTH = 64
HELD_OUT = 16  # sequences


def load_model() -> nn.Module:
    """Return the pretrained model without dropout, so that runs differ by their synchronization alone."""
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(MODEL, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0).train()


def load_sequences(model: str = MODEL) -> tuple[Tensor, Tensor]:
    """Return shuffled training and held-out sequences. Repeated paragraphs are kept once."""
    from transformers import AutoTokenizer

    paragraphs = dict.fromkeys(" ".join(part.split()) for name in sorted(topics) for part in topics[name].split("\n\n"))
    tokens = torch.tensor(AutoTokenizer.from_pretrained(model)("\n".join(paragraphs), verbose=False).input_ids)
    sequences = tokens.unfold(0, LENGTH, LENGTH)
    sequences = sequences[torch.randperm(len(sequences), generator=torch.Generator().manual_seed(0))]
    return sequences[HELD_OUT:], sequences[:HELD_OUT]


def download_model() -> None:
    """Download the model and tokenizer into the Hugging Face cache, because the ranks have no internet access."""
    load_model()
    load_sequences()
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_PROGRESS_BARS="1")


@torch.no_grad()
def evaluate(model: nn.Module, held_out: Tensor) -> float:
    """Return the held-out loss; each rank computes an equal share."""
    share = held_out[dist.get_rank() :: dist.get_world_size()]
    dist.all_reduce(loss := model(share, labels=share).loss)
    return loss.item() / dist.get_world_size()


def build_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), 1e-4, fused=True)


def set_up(model: nn.Module, hook: str) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Wrap `model` in DDP with the synchronization method named `hook`; return the DDP module and its optimizer.

    Every method uses ``gradient_as_bucket_view``, which saves a copy of the gradients.
    """
    optimizer = build_optimizer(model)
    ddp = wrap_in_ddp(model, hook if hook in RIVALS else "ddp")
    if hook not in RIVALS:
        pc.attach(PIPELINES[hook], ddp, optimizer)
    return ddp, optimizer


def take_step(ddp: nn.Module, optimizer: torch.optim.Optimizer, batch: Tensor) -> None:
    ddp(batch, labels=batch).loss.backward()
    optimizer.step()
    optimizer.zero_grad()


def train(hook: str, steps: int, batch_size: int) -> dict[str, Any]:
    model, (training, held_out) = load_model(), load_sequences()
    ddp, optimizer = set_up(model, hook)
    seconds, initial_loss = [], evaluate(model, held_out)
    reset_peak_bytes()  # evaluation takes memory of its own
    for batch in training[dist.get_rank() :: dist.get_world_size()].split(batch_size)[:steps]:
        start = time.perf_counter()
        take_step(ddp, optimizer, batch)
        seconds.append(round(reduce_max(time.perf_counter() - start), 4))
    installed = "site-packages" in pc.__file__
    run = {"seconds": seconds, "peak_bytes": read_peak_bytes(), "installed": installed}
    return {**run, "initial_loss": initial_loss, "loss": evaluate(model, held_out)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hooks", nargs="+", choices=[*RIVALS, *PIPELINES, "all"], default=["ddp", "fp16", "int8"])
    parser.add_argument("--link", default="1gbit", help="a rate as tc writes it, or loopback")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--batch-size", type=int, default=2, help="sequences per rank")
    parser.add_argument("--save", action="store_true", help="update results/finetune.json")
    args = parser.parse_args()
    download_model()
    for hook in COMPARED if "all" in args.hooks else args.hooks:
        run = launch(train, hook, args.steps, args.batch_size, link=args.link)
        print(f"{hook:10}{median(run['seconds']):6.2f} s a step, loss {run['initial_loss']:.4f} -> {run['loss']:.4f}")
        if args.save:
            save_result("finetune", f"{hook}, {args.link}", {**run, "link": args.link, "batch_size": args.batch_size})
