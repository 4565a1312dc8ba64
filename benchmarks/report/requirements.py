"""Checks the packages that the report needs, before anything imports them."""

from __future__ import annotations

import importlib
import os
import re
import shlex
import subprocess
import sys
from importlib import metadata

from benchmarks import ROOT

OLDEST_TORCH = "2.6"
SMALL_PACKAGES = {"optree": "0.14", "typing-extensions": "4.12"}
"""ptcollect's other dependencies, with their oldest releases."""
FOLDER = ROOT / "build" / f"gpu-report-{sys.implementation.cache_tag}"


def has_package(name: str, oldest: str) -> bool:
    try:
        installed = metadata.version(name)
    except metadata.PackageNotFoundError:
        return False
    found, needed = ([int(number) for number in re.findall(r"\d+", text)[:2]] for text in (installed, oldest))
    return found >= needed


def list_missing() -> list[str]:
    return [f"{name}>={oldest}" for name, oldest in SMALL_PACKAGES.items() if not has_package(name, oldest)]


def require_packages(*, installs: bool) -> None:
    """Exit with advice if a package is missing. With `installs`, first put the small ones into `FOLDER`."""
    if not has_package("torch", OLDEST_TORCH):
        sys.exit(
            f"The report needs torch {OLDEST_TORCH} or newer, which {sys.executable} does not have. "
            "Run it with the Python that you train with, as in: make gpu-report PYTHON=/path/to/python"
        )
    pip = [sys.executable, "-m", "pip", "install", "--no-deps"]  # so that it cannot replace torch
    if installs and list_missing():
        sys.path.insert(0, str(FOLDER))
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(FOLDER), os.environ.get("PYTHONPATH")]))
        if missing := list_missing():
            print(f"Installing {' and '.join(missing)} into {FOLDER}; your environment is not changed.", flush=True)
            subprocess.run([*pip, "--quiet", "--upgrade", "--target", str(FOLDER), *missing], check=False)
            importlib.invalidate_caches()
    if missing := list_missing():
        sys.exit(f"The report needs {' and '.join(missing)}. This leaves torch as it is:\n{shlex.join(pip + missing)}")
