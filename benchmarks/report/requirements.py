"""Checks the packages that the report needs, before anything imports them."""

from __future__ import annotations

import importlib
import os
import re
import shlex
import subprocess
import sys
from importlib import metadata
from pathlib import Path

from benchmarks import ROOT

OLDEST_TORCH = "2.6"
SMALL_PACKAGES = {"optree": "0.14", "typing-extensions": "4.12"}
"""ptcollect's other dependencies, with their oldest releases."""
FOLDER = ROOT / "build" / f"gpu-report-{sys.implementation.cache_tag}"
_PIP = [sys.executable, "-m", "pip", "install", "--no-deps"]  # so that it cannot replace torch


def has_package(name: str, oldest: str) -> bool:
    try:
        installed = metadata.version(name)
    except metadata.PackageNotFoundError:
        return False
    found, needed = ([int(number) for number in re.findall(r"\d+", text)[:2]] for text in (installed, oldest))
    return found >= needed


def list_missing(packages: dict[str, str]) -> list[str]:
    return [f"{name}>={oldest}" for name, oldest in packages.items() if not has_package(name, oldest)]


def require_packages(*, installs: bool, wheels: Path | None = None) -> None:
    """Exit with advice if a package is missing. With `installs`, first put the small ones into `FOLDER`.

    They come from the folder `wheels` if it is given, and then no network is used.
    """
    if not has_package("torch", OLDEST_TORCH):
        sys.exit(
            f"The report needs torch {OLDEST_TORCH} or newer, which {sys.executable} does not have. "
            "Run it with the Python that you train with, as in: make gpu-report PYTHON=/path/to/python"
        )
    if wheels is not None and not wheels.is_dir():
        sys.exit(f"Expected a folder of wheels, got {wheels}")
    if installs:
        install_missing(SMALL_PACKAGES, wheels)
    missing = list_missing(SMALL_PACKAGES)
    if missing:
        sys.exit(
            f"The report needs {' and '.join(missing)}. Without a network, pass make a folder of their wheels as "
            f"WHEELS=folder. Otherwise, this leaves torch as it is:\n{shlex.join(_PIP + missing)}"
        )


def install_missing(packages: dict[str, str], wheels: Path | None) -> None:
    """Put the `packages` that are missing into `FOLDER`, and let this process and its children import from there."""
    if not list_missing(packages):
        return
    if str(FOLDER) not in sys.path:
        sys.path.insert(0, str(FOLDER))
        inherited = os.environ.get("PYTHONPATH")
        os.environ["PYTHONPATH"] = f"{FOLDER}{os.pathsep}{inherited}" if inherited else str(FOLDER)
    missing = list_missing(packages)  # an earlier run may have filled the folder
    if not missing:
        return
    print(f"Installing {' and '.join(missing)} into {FOLDER}; your environment is not changed.", flush=True)
    source = [] if wheels is None else ["--no-index", "--find-links", str(wheels)]
    subprocess.run([*_PIP, "--quiet", "--upgrade", "--target", str(FOLDER), *source, *missing], check=False)
    importlib.invalidate_caches()
