"""Predict step times on one machine of PCIe GPUs, relative to stock torch in bf16. Needs Linux and a C++ compiler.

No GPU has run this. Steps are simulated as in `predicted_steps`, but without the host's time.
"""

from __future__ import annotations

import argparse
from typing import Any

import torch

from benchmarks.cluster.device_cost import count_case, record_case
from benchmarks.cluster.device_counts import count_parameters
from benchmarks.cluster.recorded_training import STOCK_BF16, Case
from benchmarks.cluster.timeline import predict_on_pcie
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result

RANKS = (2, 4, 8)
COLUMNS = ((4, 2048), (12, 2048), (22, 2048), (4, 8192), (12, 8192))
"""The bus bandwidth in GB/s, and the tokens of each GPU."""
CASES = {
    'Llama 1B, DDP, `"sqrt8"`': Case("llama1b", "ddp", "sqrt8"),
    'Llama 1B, DDP, `"sqrt4"`': Case("llama1b", "ddp", "sqrt4"),
    'Llama 1B, FSDP2, `"sqrt8"`, `weights="sqrt8"`': Case("llama1b", "fsdp", "sqrt8", weights="sqrt8"),
    "The same for LoRA on Llama 8B": Case("llama8b+lora", "fsdp", "sqrt8", weights="sqrt8"),
}


def predict_row(title: str, ranks: int) -> dict[str, Any]:
    """Return the predicted step time relative to stock torch for each of `COLUMNS`, and the extra peak memory."""
    case = CASES[title]._replace(nodes=1, node_size=ranks, param_dtype=torch.bfloat16)
    stock = case._replace(line=STOCK_BF16, weights=None)
    ratios = []
    for rate, tokens in COLUMNS:
        step, stock_step = (predict_on_pcie(record_case(each), ranks, 1e9 * rate, tokens) for each in (case, stock))
        ratios.append(step / stock_step)
    gradient_bytes = 4 * count_parameters(case.model) / case.shards
    extra_bytes = (count_case(case).peak - count_case(stock).peak) * gradient_bytes
    return {"title": title, "ranks": ranks, "ratios": ratios, "extra_bytes": extra_bytes}


def format_rows(rows: list[dict[str, Any]]) -> str:
    columns = [f"{rate} GB/s, {tokens:,} tokens" for rate, tokens in COLUMNS]
    lines = []
    for row in rows:
        title = row["title"] if row["ranks"] == RANKS[0] else ""
        ratios = [f"{ratio:.2f}" for ratio in row["ratios"]]
        lines.append([title, str(row["ranks"]), *ratios, f"{row['extra_bytes'] / 1e9:.2f}"])
    return table(["Predicted step over stock", "GPUs", *columns, "Extra GB"], lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", action="store_true", help="update results/one_machine.json")
    args = parser.parse_args()
    rows = [predict_row(title, ranks) for title in CASES for ranks in RANKS]
    print("Predictions; no GPU was measured.", format_rows(rows), sep="\n")
    if args.save:
        save_result("one_machine", "steps", {"rows": rows})
