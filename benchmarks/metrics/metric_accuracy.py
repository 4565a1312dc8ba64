"""Compare `bytes_between_nodes` and `seconds_exposed` with independent measurements on 2 x 2 gloo ranks.

A node is a network namespace, so this needs root.

bytes: the sum over a node's ranks must be within 10 % of the kernel's count on the node's link.
waits: the metric must be within a tenth of a step of the time that the pipeline adds to a step. Layers sleep in
       place of computation. This section needs an idle machine.

The exit code is 1 if a case misses its bound.
"""

from __future__ import annotations

import argparse

from benchmarks import netlab
from benchmarks.harness.hooks import launch, save_result
from benchmarks.metrics import added_time, node_bytes
from benchmarks.metrics.training import NODES, RANKS_PER_NODE

SECTIONS = {"bytes": node_bytes, "waits": added_time}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=SECTIONS, default=list(SECTIONS))
    parser.add_argument("--repeats", type=int, default=5, help="steps after warm-up, or rounds of DiLoCo")
    parser.add_argument("--save", action="store_true", help="update results/metric_accuracy.json")
    args = parser.parse_args()
    if args.repeats < 1:
        parser.error("--repeats must be positive")
    netlab.exit_on_sigterm()
    misses = []
    for name in args.only:
        section = SECTIONS[name]
        layout = {"ranks": NODES * RANKS_PER_NODE, "ranks_per_node": RANKS_PER_NODE, "link": section.LINK}
        cases = launch(section.measure_cases, args.repeats, **layout, pins=False)
        text, bounds = section.report_cases(cases)
        print(text, end="\n\n", flush=True)
        misses += [bound for bound in bounds if not bound.is_met]
        if args.save:
            save_result("metric_accuracy", name, {"link": section.LINK, "repeats": args.repeats, "cases": cases})
    print("\n".join(map(str, misses)) or "All bounds are met.")
    return int(bool(misses))
