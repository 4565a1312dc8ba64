"""Print how much peak device memory each named pipeline needs beyond plain PyTorch, counted as in `device_cost`.

Memory is in multiples of a rank's float32 gradient size. A pipeline with local steps is measured at a step that
communicates.
"""

from __future__ import annotations

import argparse
import functools
import re

import torch

import ptcollect as pc
from benchmarks import ROOT
from benchmarks.cluster.device_counts import count_step
from benchmarks.cluster.null_device import compile_device
from benchmarks.cluster.recorded_training import STOCK, STOCK_BF16, Case, record_training
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import save_result
from ptcollect.parsing import ALL_SHORT_NAMES

SETTINGS = {
    "DDP, 1 node": Case("llama1b", "ddp", STOCK, nodes=1),
    "DDP, 8 nodes": Case("llama1b", "ddp", STOCK),
    "HSDP, 8 nodes": Case("llama8b", "hsdp", STOCK_BF16),
}
LEFT_OUT = ("hierarchical", "randk")  # the first needs a mesh, and the second takes many minutes
ROUNDS = (
    "chain(diloco(20), error_feedback(), bucketize(device_cap='128MiB'), compress('int8'), average())",
    "chain(diloco(500), bucketize(device_cap='128MiB'), average())",
)
LINES = [name for name in (*ALL_SHORT_NAMES, *ROUNDS) if name not in LEFT_OUT]
ALSO_IN_BF16 = ("sqrt8", "int8")


@functools.cache
def count_peak(case: Case) -> float:
    return count_step(record_training(compile_device(ROOT / "build", records=True), case), case).peak


def measure_excess(stock: Case, text: str) -> float:
    line = re.sub(r"diloco\(\d*", "diloco(1", repr(pc.parse(text)))
    return count_peak(stock._replace(line=line)) - count_peak(stock)


def measure_rows(text: str) -> dict[str, list[float]]:
    """Return the excess in each setting by the title of its row: with float32 parameters, and for some with bf16."""
    rows = {f'`"{text}"`': [measure_excess(stock, text) for stock in SETTINGS.values()]}
    if text in ALSO_IN_BF16:
        stocks = [stock._replace(param_dtype=torch.bfloat16) for stock in SETTINGS.values()]
        rows[f'`"{text}"`, bf16 parameters'] = [measure_excess(stock, text) for stock in stocks]
    return rows


def format_rows(rows: dict[str, list[float]]) -> str:
    lines = ([title, *(f"{peak:.2f}" for peak in peaks)] for title, peaks in rows.items())
    return table(["Pipeline", *SETTINGS], lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--lines", nargs="+", default=LINES, help="texts for attach; by default the short names and DiLoCo"
    )
    parser.add_argument("--save", action="store_true", help="update results/device_memory.json")
    args = parser.parse_args()
    if args.save and args.lines != LINES:
        parser.error("--save needs the default --lines")
    rows: dict[str, list[float]] = {}
    for text in args.lines:
        print(f"recording {text}", flush=True)
        rows |= measure_rows(text)
    print(format_rows(rows))
    if args.save:
        save_result("device_memory", "peaks", {"rows": rows})
    return 0
