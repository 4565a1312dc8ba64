"""Send each step's gradients during the first micro-batches of the next step, which run on the old weights.

    python examples/overlap_accumulation.py book.txt --early 2                   # two CPU processes
    torchrun --nproc-per-node 4 examples/overlap_accumulation.py book.txt --early 2

Copy `OverlappedLoop`. The rest fine-tunes a language model with it, and needs `pip install transformers`.
Repeat the command, with as many ranks, to resume an interrupted run.
docs/methods.md says who gains, and how to choose `--early`.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import ptcollect as pc


class OverlappedLoop:
    """Gradient accumulation that applies the mean of each step after `early` micro-batches of the next step.

    With ``early=0``, the weights are bitwise those of a loop that waits for each mean. If all micro-batches are early,
    each mean is applied a whole step late. The mean is clipped to `max_norm`; ``math.inf`` turns that off.

    Pass a model without DDP, FSDP2 or `attach`, whose weights are equal on all ranks. Its parameters may be bfloat16,
    frozen beforehand, or unused on some or all ranks. Buffers are not synchronized, and a GradScaler is not supported.

    Between steps, the weights are one update behind. Call `flush` on all ranks before you evaluate or export them.
    Enter `torch.autocast` inside `compute_loss`: around `take_step`, its cache would keep the old weights.
    Any other pipeline call waits for the mean in flight, so average your metrics only now and then.
    """

    def __init__(
        self,
        pipeline: pc.Pipeline,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        scheduler: torch.optim.lr_scheduler.LRScheduler,
        *,
        early: int,
        max_norm: float = 1.0,
    ) -> None:
        if early < 0:
            raise ValueError(f"early: expected a number of micro-batches from 0 up, got {early}")
        if max_norm <= 0:
            raise ValueError(f"max_norm: expected a positive number, or math.inf for no clipping, got {max_norm}")
        if pipeline.works_on == "parameters":
            raise ValueError(f"pipeline: expected one on gradients, got {pipeline}; use pc.attach for local steps")
        model.zero_grad()
        self.pipeline, self.model, self.optimizer, self.scheduler = pipeline, model, optimizer, scheduler
        self.early, self.max_norm = early, max_norm
        self.params = {name: param for name, param in model.named_parameters() if param.requires_grad}
        self.state = pipeline.init(self.params)
        self.pending: pc.Pending | None = None  # the mean in flight
        self.mean: dict[str, Tensor | None] | None = None  # the mean that has arrived, until it is applied

    def take_step(self, micro_batches: Sequence[Any], compute_loss: Callable[[Any], Tensor]) -> Tensor:
        """Accumulate the gradients of a step and start to average them. Return this rank's mean loss."""

        def accumulate(batch: Any) -> Tensor:
            loss = compute_loss(batch) / len(micro_batches)
            loss.backward()
            return loss.detach()

        losses = [accumulate(batch) for batch in micro_batches[: self.early]]
        self.flush()
        losses += [accumulate(batch) for batch in micro_batches[self.early :]]
        self.pending = self.pipeline.start(self.take_grads(), self.state, missing="zeros", donate=True)
        return torch.stack(losses).sum()

    def flush(self) -> None:
        """Apply the last step's mean. Call this after the last step; before it, the weights are one update behind."""
        self.wait()
        if self.mean is None:
            return
        early_grads = self.take_grads()
        if any(param.grad is not None for group in self.optimizer.param_groups for param in group["params"]):
            raise ValueError("the optimizer trains a parameter that the loop does not average; build a new loop for it")
        self.put_grads(self.mean)
        nn.utils.clip_grad_norm_(self.params.values(), self.max_norm)
        self.optimizer.step()
        self.scheduler.step()
        self.put_grads(early_grads)
        self.mean = None

    def wait(self) -> None:
        """Wait for the mean in flight, without applying it."""
        if self.pending is not None:
            self.mean, self.state = self.pending.wait()
            self.pending = None

    def take_grads(self) -> dict[str, Tensor | None]:
        """Remove the gradients from the parameters, so that the next backward pass does not add to them."""
        grads = {name: param.grad for name, param in self.params.items()}
        self.put_grads(dict.fromkeys(grads))
        return grads

    def put_grads(self, grads: dict[str, Tensor | None]) -> None:
        for name, param in self.params.items():
            param.grad = grads[name]

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's checkpoint, between two steps. Save or copy it before the next step."""
        self.wait()  # a flush would change the weights that the next early micro-batches see
        return {
            "model": self.model.state_dict(),
            "optimizer": self.optimizer.state_dict(),
            "scheduler": self.scheduler.state_dict(),
            "pipeline": self.state,
            "mean": self.mean,
            "random": torch.get_rng_state(),  # on a GPU, dropout needs torch.cuda.get_rng_state() too
        }

    def load_state_dict(self, checkpoint: dict[str, Any]) -> None:
        self.wait()  # or the mean in flight would replace the saved one
        self.model.load_state_dict(checkpoint["model"])
        self.optimizer.load_state_dict(checkpoint["optimizer"])
        self.scheduler.load_state_dict(checkpoint["scheduler"])
        self.state, self.mean = checkpoint["pipeline"], checkpoint["mean"]
        torch.set_rng_state(checkpoint["random"])


def save_checkpoint(loop: OverlappedLoop, folder: Path, step: int) -> None:
    """Write this rank's checkpoint, and delete its older ones once every rank has written this one."""
    path, unfinished = folder / f"{step}.pt", folder / "unfinished"
    torch.save(loop.state_dict(), unfinished)
    unfinished.replace(path)
    dist.barrier()
    for other in list_steps(folder):
        if other < step:
            (folder / f"{other}.pt").unlink()


def list_steps(folder: Path) -> set[int]:
    return {int(path.stem) for path in folder.glob("*.pt") if path.stem.isdigit()}


def resume(loop: OverlappedLoop, folder: Path) -> int:
    """Load the latest checkpoint that all ranks have, and return its step; 0 if there is none."""
    steps_by_rank: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(steps_by_rank, list_steps(folder))
    step = max(set.intersection(*steps_by_rank), default=0)
    if not step and any(steps_by_rank):
        print(f"No checkpoint is on all ranks, so training starts anew; they have the steps {steps_by_rank}")
    if step:
        loop.load_state_dict(torch.load(folder / f"{step}.pt"))
    return step


def finetune(args: argparse.Namespace) -> None:
    """Fine-tune a causal language model on random passages of a text."""
    from transformers import AutoModelForCausalLM, AutoTokenizer, get_cosine_schedule_with_warmup

    rank = dist.get_rank()
    text = args.text.read_text(encoding="utf-8")
    tokens = torch.tensor(AutoTokenizer.from_pretrained(args.model)(text, verbose=False).input_ids)
    passages = tokens.unfold(0, args.length, 1)
    model = AutoModelForCausalLM.from_pretrained(args.model).train()
    model.get_input_embeddings().requires_grad_(not args.freeze_embeddings)
    optimizer = torch.optim.AdamW(model.parameters(), args.lr, fused=True)
    scheduler = get_cosine_schedule_with_warmup(optimizer, args.steps // 10, args.steps)
    loop = OverlappedLoop(pc.parse(args.sync), model, optimizer, scheduler, early=args.early)

    torch.manual_seed(1 + rank)  # different passages and dropout on every rank
    folder = args.output / f"rank-{rank}-of-{dist.get_world_size()}"
    folder.mkdir(parents=True, exist_ok=True)
    for step in range(resume(loop, folder) + 1, args.steps + 1):
        micro_batches = passages[torch.randint(len(passages), (args.micro_batches, args.batch_size))].unbind()
        loss = loop.take_step(micro_batches, lambda batch: model(batch, labels=batch).loss)
        if step % args.save_steps == 0:
            save_checkpoint(loop, folder, step)
        if rank == 0:
            print(f"step {step}: loss on rank 0 {loss.item():.4f}", flush=True)
    loop.flush()
    if rank == 0:
        model.save_pretrained(args.output)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, help="a UTF-8 text file")
    parser.add_argument("--early", type=int, required=True, help="micro-batches that run while the mean is in flight")
    parser.add_argument("--micro-batches", type=int, default=8, help="per step (default: %(default)s)")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or folder (default: %(default)s)")
    parser.add_argument("--freeze-embeddings", action="store_true", help="neither train nor send them")
    parser.add_argument("--sync", default="sqrt8", help="a pipeline on gradients (default: %(default)s)")
    parser.add_argument("--output", type=Path, default="finetuned", help="a folder (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=100, help="optimizer steps (default: %(default)s)")
    parser.add_argument("--save-steps", type=int, default=20, help="steps per checkpoint (default: %(default)s)")
    parser.add_argument("--batch-size", type=int, default=2, help="sequences per micro-batch (default: %(default)s)")
    parser.add_argument("--length", type=int, default=64, help="tokens per sequence (default: %(default)s)")
    parser.add_argument("--lr", type=float, default=5e-5, help="peak learning rate (default: %(default)s)")
    return parser.parse_args()


if __name__ == "__main__":
    if "RANK" in os.environ:  # started by torchrun
        dist.init_process_group("gloo")
        finetune(parse_arguments())
        dist.destroy_process_group()
    else:
        pc.spmd(finetune, ranks=2, timeout=None)(parse_arguments())
