"""Print how much peak device memory each named pipeline needs beyond plain PyTorch, counted as in `device_cost`.

Memory is in multiples of a rank's float32 gradient size. A pipeline with local steps is measured at a step that
communicates.
"""

from __future__ import annotations

import argparse
import functools
import re

import ptcollect as pc
from benchmarks import ROOT
from benchmarks.cluster.device_counts import count_step
from benchmarks.cluster.null_device import compile_device
from benchmarks.cluster.recorded_training import STOCK, STOCK_BF16, Case, record_training
from ptcollect.parsing import ALL_SHORT_NAMES

SETTINGS = {
    "DDP, 1 node": Case("llama1b", "ddp", STOCK, nodes=1),
    "DDP, 8 nodes": Case("llama1b", "ddp", STOCK),
    "HSDP, 8 nodes": Case("llama8b", "hsdp", STOCK_BF16),
}
LEFT_OUT = ("hierarchical", "randk", "sparse_rounds")  # the first needs a mesh; the others take many minutes
LINES = [name for name in ALL_SHORT_NAMES if name not in LEFT_OUT]


@functools.cache
def count_peak(case: Case) -> float:
    return count_step(record_training(compile_device(ROOT / "build", records=True), case), case).peak


def measure_excess(stock: Case, text: str) -> float:
    line = re.sub(r"diloco\(\d*", "diloco(1", repr(pc.parse(text)))
    return count_peak(stock._replace(line=line)) - count_peak(stock)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--lines", nargs="+", default=LINES, help="texts for attach; by default the short names")
    lines = parser.parse_args().lines
    print("| Pipeline |", " | ".join(SETTINGS), "|")
    print("|:--|" + "--:|" * len(SETTINGS))
    for text in lines:
        cells = [f"{measure_excess(stock, text):.2f}" for stock in SETTINGS.values()]
        print(f"| `{text}` |", " | ".join(cells), "|", flush=True)
    return 0
