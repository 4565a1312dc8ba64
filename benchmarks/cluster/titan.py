"""torchtitan's trainer on two nodes of two gloo ranks: resuming after SIGKILL, and the bytes between the nodes.

It runs examples/torchtitan_train.py on two layers of the Llama 3 debug model, with gradient accumulation and the
chunked loss, under HSDP and with interleaved pipeline stages. It runs on CPUs, and needs root and torchtitan 0.4.0.
A node is a network namespace; both see one checkpoint folder. The text is Python's language reference.

Each pipeline runs uninterrupted, and again with a kill one step after a checkpoint. Every rank's losses after resuming,
and its final weights, must be bitwise those of the uninterrupted run. For a pipeline with state, a control resumes
without the handle's entry.

The bytes are the kernel's count at each node's interface over whole DiLoCo rounds, without start-up and checkpoints.

The exit code is 1 if a resumed run differs, if a control does not, or if the replicas end with different weights.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, TypedDict

import torch

from benchmarks import netlab
from benchmarks.cluster.titan_launches import (
    KILL_STEP,
    LAYOUTS,
    RANKS_PER_NODE,
    ROUND,
    SAVE_STEP,
    STEPS,
    Launch,
    Record,
)
from benchmarks.faults.two_nodes import NODES
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result

PIPELINES = {"sqrt8": "sqrt8", "int8": "int8", "diloco": f"recipes.diloco({ROUND})"}
STATELESS = {"sqrt8"}
RATE = "10gbit"
LAUNCH_TIMEOUT = 180  # seconds
VOCABULARY = 2048  # of the debug model


class Difference(TypedDict):
    """The largest differences in weights and losses between two runs, over all ranks and the steps that both took."""

    bitwise: bool
    weights: float
    losses: float


def write_inputs(root: Path) -> None:
    """Write a tokenizer and a dataset in the formats of torchtitan's test assets, which its wheel lacks."""
    from tokenizers import ByteLevelBPETokenizer

    texts = [topics[name] for name in sorted(topics)]
    assets = root / "tests" / "assets"
    for name in ("tokenizer", "c4_test"):
        (assets / name).mkdir(parents=True)
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(texts, vocab_size=VOCABULARY, show_progress=False, special_tokens=["<s>", "</s>"])
    tokenizer.save(str(assets / "tokenizer" / "tokenizer.json"))
    (assets / "tokenizer" / "tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))
    (assets / "c4_test" / "data.json").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


def run_launches(launches: list[Launch], root: Path) -> None:
    (root / "launches.json").write_text(json.dumps(launches))
    environment = {"CUDA_VISIBLE_DEVICES": "", "HF_HUB_OFFLINE": "1", "HF_HOME": str(root / "cache")}
    command = [sys.executable, "-m", "benchmarks.cluster.titan_node", str(root)]
    netlab.run_ranks(command, len(NODES), RATE, LAUNCH_TIMEOUT * len(launches), environment)


def read_records(launch: Launch, root: Path) -> list[Record]:
    return [torch.load(launch.get_record(root, rank)) for rank in range(len(NODES) * RANKS_PER_NODE)]


def compare_records(records: list[Record], references: list[Record]) -> Difference:
    pairs = list(zip(records, references, strict=True))
    weights, expected = (torch.cat([record["weights"] for record in side]) for side in (records, references))
    losses = [abs(loss - other["losses"][step]) for record, other in pairs for step, loss in record["losses"].items()]
    return Difference(
        bitwise=torch.equal(weights.view(torch.int32), expected.view(torch.int32)) and not any(losses),
        weights=(weights - expected).abs().max().item(),
        losses=max(losses),
    )


def measure_gradient_error(records: list[Record], references: list[Record]) -> float:
    """Return the relative error of the first step's gradients, compared with the reference run.

    Comparing losses would not reveal a wrongly scaled gradient, because AdamW normalizes the scale away.
    """
    gradients, expected = (torch.cat([record["gradients"] for record in side]) for side in (records, references))
    return ((gradients - expected).norm() / expected.norm()).item()


def list_warnings(records: list[Record]) -> set[str]:
    return {warning for record in records for warning in record["warnings"]}


def summarize_run(records: list[Record]) -> dict[str, Any]:
    counters = [record["sent_bytes"] for record in records[::RANKS_PER_NODE]]
    return {
        # torchtitan divides each rank's loss by the tokens of all ranks.
        "losses": [sum(record["losses"][step] for record in records) for step in range(1, STEPS + 1)],
        "bytes_per_step": [(counter[STEPS] - counter[ROUND]) / (STEPS - ROUND) for counter in counters],
        "replicas_agree": all(
            torch.equal(record["weights"], records[rank % RANKS_PER_NODE]["weights"])
            for rank, record in enumerate(records)
        ),
    }


def measure_layout(layout: str, pipelines: list[str]) -> dict[str, dict[str, Any]]:
    """Return the results of the unmodified trainer and of each pipeline."""
    launches = [Launch(layout, None, "whole")]
    for sync in pipelines:
        launches += [Launch(layout, sync, kind) for kind in ("whole", "killed", "resumed")]
        if sync not in STATELESS:
            launches.append(Launch(layout, sync, "control"))
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        write_inputs(root)
        run_launches(launches, root)
        baseline = read_records(launches[0], root)
        runs = {"unmodified": summarize_run(baseline)}
        for sync in pipelines:
            whole, resumed = (read_records(Launch(layout, sync, kind), root) for kind in ("whole", "resumed"))
            runs[sync] = summarize_run(whole) | {
                "added_warnings": sorted(list_warnings(whole) - list_warnings(baseline)),
                "from_unmodified": compare_records(whole, baseline),
                "gradient_error": measure_gradient_error(whole, baseline),
                "resumed_from_step": min(resumed[0]["losses"]) - 1,
                "resumed": compare_records(resumed, whole),
            }
            if sync not in STATELESS:
                runs[sync]["control"] = compare_records(read_records(Launch(layout, sync, "control"), root), whole)
    return runs


def has_resumed(run: dict[str, Any]) -> bool:
    """Return whether the killed run resumed from its checkpoint and matched the uninterrupted run bitwise.

    If there is a control run, which resumes without ptcollect's state, the control must differ. The step of resumption
    is checked too, because a run that started over would also end with the same weights.
    """
    is_sensitive = "control" not in run or not run["control"]["bitwise"]
    return run["resumed_from_step"] == SAVE_STEP and run["resumed"]["bitwise"] and is_sensitive


def format_difference(difference: Difference | None) -> str:
    if difference is None:
        return ""
    return "bitwise" if difference["bitwise"] else f"{difference['weights']:.1e}"


def format_runs(layout: str, runs: dict[str, dict[str, Any]]) -> str:
    """Format the runs as a table; each comparison shows the largest absolute difference of any final weight."""
    comparisons = {"from_unmodified": "from unmodified", "resumed": "resumed", "control": "without the entry"}
    header = [layout, "last loss", *(f"MB a step from node {node}" for node in NODES), *comparisons.values()]
    lines = [
        [
            name,
            f"{run['losses'][-1]:.4f}",
            *(f"{size / 1e6:.2f}" for size in run["bytes_per_step"]),
            *(format_difference(run.get(key)) for key in comparisons),
        ]
        for name, run in runs.items()
    ]
    return table(header, lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument("--pipelines", nargs="+", choices=PIPELINES, default=list(PIPELINES))
    parser.add_argument("--save", action="store_true", help="update results/titan.json")
    args = parser.parse_args()
    netlab.exit_on_sigterm()
    settings = {"torchtitan": version("torchtitan"), "steps": STEPS, "save_step": SAVE_STEP, "kill_step": KILL_STEP}
    pipelines, verdicts = [PIPELINES[name] for name in args.pipelines], []
    for layout in args.layouts:
        runs = measure_layout(layout, pipelines)
        print(format_runs(layout, runs), flush=True)
        verdicts += [has_resumed(runs[sync]) and runs[sync]["replicas_agree"] for sync in pipelines]
        if args.save:
            save_result("titan", layout, {**settings, "runs": runs}, tcp="machine")
    return int(not all(verdicts))
