"""Fine-tune distilgpt2 with the Trainer on two nodes, and compare the waits in TensorBoard with the step times.

The runs use SyncCallback("off"), "bf16" and "sqrt8". A node is a network namespace with one gloo rank, so this needs
root. It also needs an idle machine, and `pip install tensorboard`. Every figure comes from rank 0's event files.
"""

from __future__ import annotations

import argparse
import math
import tempfile
from importlib.util import find_spec
from statistics import mean, variance

from benchmarks import ROOT, netlab
from benchmarks.convergence.finetune import MODEL, download_model
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import launch, read_results, save_result
from benchmarks.metrics.logged_chart import draw_runs
from benchmarks.metrics.logged_run import WARMUP, Run, read_run, train

SETTINGS = ("off", "bf16", "sqrt8")
CHART = ROOT / "docs" / "images" / "logged_waits.svg"
TIMES = {"seconds": "Step", "seconds_exposed": "`seconds_exposed`", "seconds_waited": "`seconds_waited`"}


def measure_run(setting: str, steps: int, batch_size: int, link: str) -> Run:
    print(f"{setting} ...", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        launch(train, setting, steps, batch_size, folder, link=link)
        return read_run(folder)


def format_runs(runs: dict[str, Run]) -> str:
    """Return a table of the means per step, with the ranges of the times."""

    def format_seconds(values: list[float] | None) -> str:
        return f"{mean(values):.2f} ({min(values):.2f} to {max(values):.2f})" if values else ""

    rows = []
    for setting, run in runs.items():
        megabytes = f"{mean(run['bytes_between_nodes']) / 1e6:.1f}" if "bytes_between_nodes" in run else ""
        times = (format_seconds(run.get(name)) for name in TIMES)
        rows.append([f'`"{setting}"`', *times, megabytes, f"{run['loss'][-1]:.4f}"])
    header = ["Setting", *(f"{title}, s" for title in TIMES.values()), "`bytes_between_nodes`, MB", "Last loss"]
    return table(header, rows)


def format_savings(runs: dict[str, Run]) -> str:
    """Return a table of the time per step that sqrt8 saves over bf16 by each measure, with its standard error."""
    bf16, sqrt8 = runs["bf16"], runs["sqrt8"]
    savings, rows = {name: mean(bf16[name]) - mean(sqrt8[name]) for name in TIMES}, []
    for name, saving in savings.items():
        error = math.sqrt(sum(variance(run[name]) / len(run[name]) for run in (bf16, sqrt8)))
        rows.append([TIMES[name], f"{saving:.2f} ± {error:.2f}", f"{100 * saving / savings['seconds']:.0f} %"])
    return table(["Measure", '`"bf16"` minus `"sqrt8"`, s', "Share of the steps' difference"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=14)
    parser.add_argument("--batch-size", type=int, default=2, help="sequences per rank")
    parser.add_argument("--link", default="500mbit", help="between the nodes, as tc writes it")
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--save", action="store_true", help="replace results/logged_waits.json and the chart")
    output.add_argument("--redraw", action="store_true", help="print and draw the saved results; measure nothing")
    args = parser.parse_args()
    if args.steps < WARMUP + 2 or args.batch_size < 1:
        parser.error(f"--steps must be at least {WARMUP + 2}, and --batch-size positive")
    if args.link == "loopback":
        parser.error("--link must be a rate, because each rank needs a node of its own")
    if not args.redraw:
        if find_spec("tensorboard") is None:
            parser.error("this benchmark needs `pip install tensorboard`")
        netlab.exit_on_sigterm()
        download_model()
        options = {"steps": args.steps, "batch_size": args.batch_size, "link": args.link}
        result = {"model": MODEL, **options, "runs": {name: measure_run(name, **options) for name in SETTINGS}}
    if args.save:
        save_result("logged_waits", "trainer", result)
    if args.save or args.redraw:
        result = read_results("logged_waits")["trainer"]
        draw_runs(result["runs"], result["link"], CHART)
    print(format_runs(result["runs"]), format_savings(result["runs"]), sep="\n\n")
