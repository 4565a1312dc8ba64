"""Check what `python -m ptcollect run` prints against separate runs, and time what it adds to Python's start.

trainer  stock_trainer.py on two shaped links: alone, under the command, and with --no-compare; needs root
tiny     the advice for a tiny model on one host, in several runs
start    `python -c pass` with and without the command's variables, in turns
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks import RESULTS_DIR, ROOT
from benchmarks.convergence.finetune import download_model
from benchmarks.harness.figures import machine
from benchmarks.netlab import run_ranks

RESULT = RESULTS_DIR / "unedited_job.json"
TINY_JOB = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
for _ in range(10):  # each process group has a comparison of its own
    model = torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))
    model = torch.nn.parallel.DistributedDataParallel(model, process_group=dist.new_group())
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(20):
        optimizer.zero_grad()
        model(torch.randn(8, 32)).square().mean().backward()
        optimizer.step()
dist.destroy_process_group()
"""


def build_prefix(*options: str) -> list[str]:
    return [sys.executable, "-m", "ptcollect", "run", *options, "--"]


def run_on_two_ranks(command: list[str], link: str | None) -> list[str]:
    """Run `command` once for each rank, as on two nodes, and return the lines that ptcollect has printed."""
    with tempfile.NamedTemporaryFile("r") as log:
        try:
            run_ranks(["sh", "-c", 'exec "$@" >>"$0" 2>&1', log.name, *command], 2, link, 3600)
        finally:
            output = log.read()
            print(output, flush=True)
    return [line for line in output.splitlines() if line.startswith("ptcollect: ")]


def measure_trainer(args: argparse.Namespace) -> dict[str, Any]:
    download_model()
    prefixes = {"run": build_prefix(args.pipeline), "no_compare": build_prefix("--no-compare", args.pipeline)}
    runs = {}
    for name, prefix in (prefixes | {"stock": []}).items():
        with tempfile.NamedTemporaryFile("r") as result:
            script = [sys.executable, str(Path(__file__).with_name("stock_trainer.py")), result.name, str(args.steps)]
            lines = run_on_two_ranks([*prefix, *script], args.link)
            runs[name] = json.load(result) | {"lines": lines, "load_after": round(os.getloadavg()[0], 2)}
    separate_ratio = median(runs["no_compare"]["seconds"]) / median(runs["stock"]["seconds"])
    print(*runs["run"]["lines"], f"Separate runs: ratio {separate_ratio:.3f}", sep="\n")
    for name, run in runs.items():
        print(f"{name:12}held-out loss {run['loss']:.4f}")
    return {"link": args.link, "pipeline": args.pipeline, "separate_ratio": separate_ratio, **runs}


def measure_tiny(args: argparse.Namespace) -> dict[str, Any]:
    lines = run_on_two_ranks([*build_prefix(args.pipeline), sys.executable, "-c", TINY_JOB], None)
    verdicts = [line for line in lines if " ratio " in line]
    print(f"{sum('is faster' in line for line in verdicts)} of {len(verdicts)} comparisons claim a gain")
    return {"verdicts": verdicts}


def measure_start(args: argparse.Namespace) -> dict[str, Any]:
    dump = [sys.executable, "-c", "import json, os; print(json.dumps(dict(os.environ)))"]
    launched = json.loads(subprocess.run([*build_prefix(args.pipeline), *dump], capture_output=True, check=True).stdout)
    environments = {"plain": dict(os.environ), "launched": launched}
    seconds: dict[str, list[float]] = {name: [] for name in environments}
    for name in [*environments] * 100:
        start = time.perf_counter()
        subprocess.run([sys.executable, "-c", "pass"], env=environments[name], check=True)
        seconds[name].append(time.perf_counter() - start)
    milliseconds = {name: round(1000 * median(values), 2) for name, values in seconds.items()}
    print(f"Python starts in {milliseconds['plain']} ms, and in {milliseconds['launched']} ms under the command")
    return milliseconds


PARTS = {"trainer": measure_trainer, "tiny": measure_tiny, "start": measure_start}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--pipeline", default="sqrt5")
    parser.add_argument("--link", default="200mbit", help="a rate as tc writes it")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--save", action="store_true", help=f"update {RESULT.relative_to(ROOT)}")
    args = parser.parse_args()
    for part in args.parts:
        figures = {"machine": machine("machine")} | PARTS[part](args)
        if args.save:
            earlier = json.loads(RESULT.read_text()) if RESULT.exists() else {}
            RESULT.write_text(json.dumps(earlier | {part: figures}) + "\n")
