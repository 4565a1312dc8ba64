"""Repeat the manual's measurements and predictions, and update the pages and the README. Needs root and vde.

`direct_call` also needs mpich and mpi4py. It all takes about 125 minutes on an idle machine with two cores and 16 GB.
A benchmark that fails or misses a target does not stop the others, and makes the exit code 1.
"""

from __future__ import annotations

import argparse
import subprocess
import sys

from benchmarks import ROOT
from benchmarks.pages.sources import TIMINGS


def main() -> int:
    names = list(dict.fromkeys(source.name for source in TIMINGS))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    selected = parser.parse_args().only
    commands = [source.command for source in TIMINGS if source.name in selected]
    failed = []
    for command in [*commands, "page"]:
        print(f"python -m benchmarks {command}", flush=True)
        if subprocess.run([sys.executable, "-m", "benchmarks", *command.split()], cwd=ROOT, check=False).returncode:
            failed.append(command)
    for command in failed:
        print(f"failed or missed a target: python -m benchmarks {command}", file=sys.stderr)
    return int(bool(failed))
