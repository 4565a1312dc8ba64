"""Run `examples/finetune.py` on 2 x 2 gloo ranks; compare int8's loss with DDP's, and its bytes with `plan`.

A node is a network namespace, so this needs root. The model is distilbert/distilgpt2, and the text Python's language
reference. The bytes are the kernel's count at each node's interface, between the end of the second step and the end of
the last, which leaves out start-up and the checkpoint.

The exit code is 1 if a node's bytes differ from the plan by more than 10 %, or if the held-out losses of the two saved
models differ by more than 5 % of what DDP gained in training.
"""

from __future__ import annotations

import argparse
import json
import shutil
import tempfile
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import ptcollect as pc
from benchmarks import netlab
from benchmarks.cluster.bounds import Bound
from benchmarks.convergence.finetune import MODEL, download_model, load_model, load_sequences
from benchmarks.faults.two_nodes import NODES, Run
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result

PIPELINE, RANKS_PER_NODE = "int8", 2
WARMUP = 2  # steps: the first connects, and in the second DDP rebuilds its buckets
TIMEOUT = 1800  # seconds for one run
MAX_BYTES_ERROR, MAX_LOSS_GAP = 0.1, 0.05


def plan_uplink_bytes(model: nn.Module, rate: str) -> list[int]:
    """Return the bytes that `plan` expects to leave each node in one step."""
    link = pc.two_level(pc.Link("100gbit"), pc.Link(rate), RANKS_PER_NODE)
    plan = pc.plan(
        pc.parse(PIPELINE),
        dict(model.named_parameters()),
        world=len(NODES) * RANKS_PER_NODE,
        link=link,
        nodes=RANKS_PER_NODE,
        backend="gloo",
        every_rank=True,
    )
    sent_bytes = [0] * len(NODES)
    for message in plan.timeline.messages:
        if (node := message.source // RANKS_PER_NODE) != message.destination // RANKS_PER_NODE:
            sent_bytes[node] += message.size
    return sent_bytes


@torch.no_grad()
def evaluate(source: str | Path, held_out: Tensor) -> float:
    """Return the held-out loss of the model with this name or in this folder."""
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(source)(held_out, labels=held_out).loss.item()


def write_training_text(path: Path, sequences: Tensor) -> None:
    from transformers import AutoTokenizer

    path.write_text(AutoTokenizer.from_pretrained(MODEL).decode(sequences.flatten()), encoding="utf-8")


def measure_run(run: Run, held_out: Tensor) -> dict[str, Any]:
    """Train, and return the losses and the bytes that leave each node in a warm step."""
    run.train_to_end()
    records = [json.loads((run.get_output(node) / "record.json").read_text()) for node in NODES]
    counters = [record["sent_bytes"][WARMUP - 1 :] for record in records]
    result = {
        "training_loss": records[0]["training_loss"],
        "held_out_loss": evaluate(run.get_output(0), held_out),
        "bytes_per_step": [(counter[-1] - counter[0]) / (len(counter) - 1) for counter in counters],
    }
    for node in NODES:
        shutil.rmtree(run.get_output(node))  # gigabytes of checkpoints
    return result


def bound_runs(runs: dict[str, dict[str, Any]], initial_loss: float, planned_bytes: list[int]) -> list[Bound]:
    ddp_loss, loss = runs["ddp"]["held_out_loss"], runs[PIPELINE]["held_out_loss"]
    bounds = [Bound("gap between the held-out losses", abs(loss - ddp_loss), MAX_LOSS_GAP * (initial_loss - ddp_loss))]
    for node in NODES:
        error = abs(runs[PIPELINE]["bytes_per_step"][node] / planned_bytes[node] - 1)
        bounds.append(Bound(f"node {node}: relative difference from the planned bytes", error, MAX_BYTES_ERROR))
    return bounds


def format_runs(runs: dict[str, dict[str, Any]], initial_loss: float, planned_bytes: list[int]) -> str:
    def format_megabytes(sizes: list[float]) -> list[str]:
        return [f"{size / 1e6:.2f}" for size in sizes]

    lines = [["before training", "", f"{initial_loss:.4f}", *[""] * len(NODES)]]
    for name, run in runs.items():
        losses = f"{run['training_loss']:.4f}", f"{run['held_out_loss']:.4f}"
        lines.append([name, *losses, *format_megabytes(run["bytes_per_step"])])
    lines.append([f"plan of {PIPELINE}", "", "", *format_megabytes(planned_bytes)])
    return table(["", "training loss", "held-out loss", *(f"MB a step from node {node}" for node in NODES)], lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=6)
    parser.add_argument("--batch-size", type=int, default=2, help="sequences per rank")
    parser.add_argument("--length", type=int, default=64, help="tokens per sequence")
    parser.add_argument("--link", default="10gbit", help="between the nodes, as tc writes it")
    parser.add_argument("--save", action="store_true", help="update results/finetune_nodes.json")
    args = parser.parse_args()
    if args.steps <= WARMUP:
        parser.error(f"--steps must exceed the {WARMUP} steps whose bytes are left out")
    netlab.exit_on_sigterm()
    download_model()
    training, held_out = load_sequences()
    planned_bytes, initial_loss = plan_uplink_bytes(load_model(), args.link), evaluate(MODEL, held_out)
    settings = {"model": MODEL, "steps": args.steps, "batch-size": args.batch_size, "length": args.length, "lr": 5e-5}
    options = [f"--{name}={value}" for name, value in settings.items()] + [f"--sync={PIPELINE}"]
    runs = {}
    with tempfile.TemporaryDirectory() as folder, netlab.shaped_network(len(NODES), args.link) as network:
        write_training_text(Path(folder, "text.txt"), training)
        for name, mode in {"ddp": "ddp", PIPELINE: "example"}.items():
            print(f"{name} ...", flush=True)
            program = ["-m", "benchmarks.cluster.finetune_rank", mode]
            run = Run(network, Path(folder), name, options, RANKS_PER_NODE, program, TIMEOUT)
            runs[name] = measure_run(run, held_out)
    bounds = bound_runs(runs, initial_loss, planned_bytes)
    print(format_runs(runs, initial_loss, planned_bytes), *bounds, sep="\n")
    if args.save:
        result = {**settings, "initial_loss": initial_loss, "planned_bytes": planned_bytes, "runs": runs}
        save_result("finetune_nodes", f"{PIPELINE}, {args.link}", result, tcp="machine")
    return int(not all(bound.is_met for bound in bounds))
