"""Run examples and other scripts, as subprocesses or on ranks."""

from __future__ import annotations

import contextlib
import io
import os
import runpy
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.ranks import run as run_on_ranks

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"
HANG_SECONDS = 600
"""On a busy machine, each process of a script can take a quarter of a minute to import torch."""


def start(*arguments: str | Path, **environment: str) -> subprocess.Popen[str]:
    """Run ``python *arguments`` in a session of its own."""
    of_a_launch = ("RANK", "WORLD_SIZE", "GLOO_SOCKET_IFNAME")
    env = {name: value for name, value in os.environ.items() if name not in of_a_launch}
    paths = os.pathsep.join(filter(None, [str(ROOT), env.get("PYTHONPATH")]))  # the stand-in GPUs are found by it
    env |= {"PYTHONPATH": paths, "PYTHONWARNINGS": "error", "COLUMNS": "100", **environment}
    return subprocess.Popen(
        [sys.executable, *map(str, arguments)],
        env=env,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )


def output_of(process: subprocess.Popen[str], seconds: float = HANG_SECONDS) -> str:
    """Wait for `process` and its ranks, and return their output. After `seconds`, kill them and fail the test."""
    try:
        output, _ = process.communicate(timeout=seconds)
    except subprocess.TimeoutExpired:
        if hasattr(os, "killpg"):
            os.killpg(process.pid, signal.SIGKILL)  # the ranks too
        else:
            process.kill()
        output, _ = process.communicate()
        pytest.fail(f"{process.args} did not end within {seconds} s and printed\n{output}")
    return output


def run(*arguments: str | Path, **environment: str) -> str:
    """Run ``python *arguments``, assert that it succeeds, and return its output."""
    process = start(*arguments, **environment)
    output = output_of(process)
    assert process.returncode == 0, output
    return output


def example(name: str, *options: str | Path, n: int = 2) -> str:
    """Run the example script `name` on `n` ranks, and return its output."""
    return "".join(run_on_ranks(n, script, {"path": EXAMPLES / name, "options": options}, group=False, new=True))


def script(rank: int, n: int, path: Path, options: Sequence[str | Path]) -> str:
    """Run the script at `path` as ``__main__`` with the arguments `options`, and return its stdout."""
    os.environ["COLUMNS"] = "100"
    sys.argv = [str(path), *map(str, options)]
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        runpy.run_path(str(path), run_name="__main__")
    return printed.getvalue()
