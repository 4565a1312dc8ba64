"""Support for the scripts in benchmarks/ that are aliases of `python -m benchmarks NAME`."""

import os
import sys
from pathlib import Path
from typing import NoReturn


def run_benchmark(name: str) -> NoReturn:
    """Replace this process by the benchmark, with the same options and working directory."""
    search_path = [str(Path(__file__).resolve().parents[2]), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, search_path))
    os.execv(sys.executable, [sys.executable, "-m", "benchmarks", name, *sys.argv[1:]])
