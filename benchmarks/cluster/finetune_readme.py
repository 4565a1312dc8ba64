"""Fine-tune distilgpt2 with the README's three examples on 2 x 2 gloo ranks, and compare with torch's bf16 hook.

The lines that call the pipeline, the DDP wrapper, the hook and the custom stage are read from README.md. The pipeline
is the README's chain with ``shard()`` and the all-to-all. torch's hook and ``attach("sqrt8")`` use the same DDP
wrapper. AdamW trains all but the first transformer block.

A node is a network namespace, so this needs root. The bytes are the kernel's count at each node's interface. Times and
bytes leave out the first two steps. The exit code is 1 if the ranks of a run end with different parameters.
"""

from __future__ import annotations

import argparse
import os
import re
import textwrap
import time
import zlib
from statistics import median
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

import ptcollect as pc
from benchmarks import ROOT, netlab
from benchmarks.convergence.finetune import MODEL, download_model, evaluate, load_model, load_sequences
from benchmarks.faults.two_nodes import NODES, read_sent_bytes
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import RIVALS, launch, reduce_max, save_result

RANKS_PER_NODE = 2
WARMUP = 2  # steps: the first connects, and in the second DDP rebuilds its buckets
TIMEOUT = 1800  # seconds for one run
WORLD_SIZE = len(NODES) * RANKS_PER_NODE
TITLES = {
    "stock_bf16": RIVALS["stock_bf16"],
    "sqrt8": '`attach("sqrt8")`',
    "loop": "README: custom loop",
    "hook": "README: DDP hook",
    "stage": "README: custom stage",
}
HEADER = ("Contender", "Held-out loss", "Seconds per step", "MB out of a node per step")


class Program(NamedTuple):
    """Source code that runs before the training loop, and between `backward()` and `step()`."""

    setup: str
    after_backward: str = ""


def read_programs() -> dict[str, Program]:
    """Extract the code examples from README.md, and return a `Program` for each key of `TITLES`."""
    readme = (ROOT / "README.md").read_text("utf-8")
    _, _, hook_loop, loop, stage = re.findall(r"```py\n(.*?)```", readme, re.DOTALL)
    hook, _, _ = hook_loop.partition("for step in")
    (chain,) = re.findall(r"`(chain\(.*shard\(\).*?)`", readme)
    pipeline = f"pipeline = pc.parse({chain!r})\n"
    (call,) = map(textwrap.dedent, re.findall(r"backward\(\)\n(.*?) *optimizer\.step", loop, re.DOTALL))
    (ddp,) = re.findall(r"^model = .*\n", hook, re.MULTILINE)
    return {
        # The hook runs on gloo, but torch's CPU build rejects it by its name.
        "stock_bf16": Program(ddp + "model.register_comm_hook(None, lambda state, bucket: bf16_hook(state, bucket))"),
        "sqrt8": Program(ddp + 'pc.attach("sqrt8", model, optimizer)'),
        "loop": Program(pipeline, call),
        "hook": Program(pipeline + hook),
        "stage": Program(pipeline + stage, call),
    }


class Training:
    """A model and its optimizer, with gradients synchronized by executing the source code of a `Program`."""

    def __init__(self, program: Program, model: nn.Module) -> None:
        self._program = program
        self._optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
        self._names: dict[str, Any] = {"torch": torch, "pc": pc, "bf16_hook": bf16_compress_hook}
        self._names.update(model=model, optimizer=self._optimizer)
        exec(program.setup, self._names)

    def take_step(self, batch: Tensor) -> None:
        self._optimizer.zero_grad()
        self._names["model"](batch, labels=batch).loss.backward()
        exec(self._program.after_backward, self._names)
        self._optimizer.step()


def measure_contender(name: str, steps: int, batch_size: int) -> dict[str, Any]:
    """Train on this rank, and return the losses, and the times and bytes of the warm steps."""
    model, (sequences, held_out) = load_model(), load_sequences()
    model.transformer.h[0].requires_grad_(False)
    training = Training(read_programs()[name], model)
    initial_loss, seconds, counters = evaluate(model, held_out), [], []
    for batch in sequences[dist.get_rank() :: WORLD_SIZE].split(batch_size)[:steps]:
        dist.barrier()  # nothing is sent until all ranks have read their counters
        start = time.perf_counter()
        training.take_step(batch)
        seconds.append(round(reduce_max(time.perf_counter() - start), 4))
        counters.append(read_sent_bytes(os.environ["GLOO_SOCKET_IFNAME"]))
    checksums: list[Any] = [None] * WORLD_SIZE
    dist.all_gather_object(checksums, tuple(zlib.crc32(param.detach().numpy()) for param in model.parameters()))
    return {
        "initial_loss": initial_loss,
        "held_out_loss": evaluate(model, held_out),
        "seconds": seconds[WARMUP:],
        "bytes_per_step": reduce_max((counters[-1] - counters[WARMUP - 1]) / (steps - WARMUP)),
        "replicas_agree": len(set(checksums)) == 1,
    }


def list_rows(runs: dict[str, dict[str, Any]]) -> list[list[str]]:
    """Return the rows of the results table: loss, median step time with its range, and the busier node's bytes."""
    rows = [["before training", f"{next(iter(runs.values()))['initial_loss']:.4f}", "", ""]]
    for name, run in runs.items():
        seconds = f"{median(run['seconds']):.1f} ({min(run['seconds']):.1f} to {max(run['seconds']):.1f})"
        rows.append([TITLES[name], f"{run['held_out_loss']:.4f}", seconds, f"{run['bytes_per_step'] / 1e6:.1f}"])
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=7)
    parser.add_argument("--batch-size", type=int, default=1, help="sequences per rank")
    parser.add_argument("--link", default="200mbit", help="between the nodes, as tc writes it")
    parser.add_argument("--save", action="store_true", help="replace results/finetune_readme.json")
    args = parser.parse_args()
    if args.steps <= WARMUP or args.batch_size < 1:
        parser.error(f"--steps must exceed the {WARMUP} warm-up steps, and --batch-size must be positive")
    if args.link == "loopback":
        parser.error("--link must be a rate, because the bytes are counted on the link between the nodes")
    netlab.exit_on_sigterm()
    download_model()
    if args.steps * args.batch_size > (available := len(load_sequences()[0]) // WORLD_SIZE):
        parser.error(f"the text has {available} sequences per rank; lower --steps or --batch-size")
    layout = {"ranks": WORLD_SIZE, "ranks_per_node": RANKS_PER_NODE, "link": args.link}
    runs = {}
    for name, title in TITLES.items():
        print(f"{title} ...", flush=True)
        runs[name] = launch(measure_contender, name, args.steps, args.batch_size, **layout, pins=False, timeout=TIMEOUT)
    print(table(HEADER, list_rows(runs)))
    if args.save:
        settings = {"model": MODEL, "steps": args.steps, "batch_size": args.batch_size, "link": args.link}
        save_result("finetune_readme", "programs", {**settings, "runs": runs})
    diverged = [TITLES[name] for name, run in runs.items() if not run["replicas_agree"]]
    for title in diverged:
        print(f"{title}: the ranks ended with different parameters")
    return int(bool(diverged))
