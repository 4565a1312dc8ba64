"""`make test-gpu`: runs the tests of tests/cuda and tests/gpu that need no stand-in, on one GPU with this Python.

Arguments other than --wheels go to pytest, and override the options below. Paths replace the two folders.
"""

import argparse
import os
import sys
from pathlib import Path

from benchmarks import ROOT
from benchmarks.report.requirements import install_missing, list_missing, require_packages

PYTEST_PACKAGES = {
    "pytest": "8.3",
    "pytest-timeout": "2.3",
    "pytest-xdist": "3.8",
    # Their dependencies, which `install_missing` does not resolve.
    "execnet": "2.1",
    "iniconfig": "1.0",
    "packaging": "22.0",
    "pluggy": "1.5",
    "pygments": "2.7",
} | ({"exceptiongroup": "1.0", "tomli": "1.0"} if sys.version_info < (3, 11) else {})

DEFAULT_SETTINGS = {
    "PTCOLLECT_HANG_SECONDS": "60",
    # torch's watchdog waits four times this before it ends a process, and by default that is a minute.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "500",
}
FIXED_SETTINGS = {
    "GPU_TESTS_ON": "cuda",
    "NVIDIA_TF32_OVERRIDE": "0",  # some containers switch TF32 on, and the tolerances are those of float32
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # other plugins can warn, which is an error here, or start CUDA
    "USE_HUB_KERNELS": "0",  # transformers would download compiled kernels
}

_CORES_PER_WORKER = 3  # a case has two to four ranks, which poll while they wait for the GPU
_MAX_WORKERS = 5  # a waiting NCCL kernel uses up its time slice, so each further worker slows every collective


def count_workers():
    cores = len(os.sched_getaffinity(0))
    return max(1, min(cores // _CORES_PER_WORKER, _MAX_WORKERS))


def build_environment():
    # A rank that prints fails its test.
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("NCCL_DEBUG")}
    first_gpu = inherited.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    return DEFAULT_SETTINGS | inherited | FIXED_SETTINGS | {"CUDA_VISIBLE_DEVICES": first_gpu}


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.gpu", description=__doc__, allow_abbrev=False)
    parser.add_argument("--wheels", type=Path, help="a folder with the missing packages; no network is then used")
    options, pytest_arguments = parser.parse_known_args()
    if sys.platform != "linux":
        sys.exit("These tests need NCCL, and so Linux.")
    require_packages(installs=True, wheels=options.wheels)
    install_missing(PYTEST_PACKAGES, options.wheels)
    missing = list_missing(PYTEST_PACKAGES)
    if missing:
        sys.exit(f"The tests need {', '.join(missing)}. Without a network, pass make their wheels as WHEELS=folder.")

    command = [sys.executable, "-m", "pytest", "-p", "xdist", "-p", "timeout", "--tb=short"]
    command += ["-o", "testpaths=tests/cuda tests/gpu"]
    # A worker gets neighboring cases, which can reuse their ranks.
    command += ["-n", str(count_workers()), "--dist", "worksteal"]
    os.chdir(ROOT)
    os.execve(sys.executable, command + pytest_arguments, build_environment())


if __name__ == "__main__":
    main()
