"""Prints any missing requirement of the stand-in GPUs: ``python obstacles.py machine|torch``.

"machine" runs before the CUDA build of torch is downloaded, and needs only the standard library. "torch" runs in the
environment that has it.
"""

from __future__ import annotations

import importlib.util
import platform
import shutil
import subprocess
import sys

# What the sources need of the compiler. g++ has _Float16 on x86-64 since version 12.
_PROBE = '#include <string>\n_Float16 half;\nbool has_suffix = std::string("a").ends_with("a");\n'


def find_machine_obstacle() -> str:
    """Return the reason why this machine cannot run the emulated GPUs, or an empty string."""
    if (sys.platform, platform.machine()) != ("linux", "x86_64"):
        return f"they need x86-64 Linux, and this is {platform.machine()} {platform.system()}"
    if platform.libc_ver()[0] != "glibc":
        return "the CUDA build of torch needs glibc"
    if not shutil.which("g++"):
        return "they need g++ 12 or newer, and there is no g++"
    command = ["g++", "-std=c++20", "-fsyntax-only", "-x", "c++", "-"]
    if subprocess.run(command, input=_PROBE, text=True, capture_output=True, check=False).returncode:
        return "they need g++ 12 or newer, and this one lacks C++20 or _Float16"
    return ""


def find_torch_obstacle() -> str:
    """Return the reason why the installed torch cannot run on the emulated GPUs, or an empty string."""
    import torch

    toolkit = "12" if torch.__version__ < "2.7" else "13"  # PyPI's default
    if not (torch.version.cuda or "").startswith(f"{toolkit}."):
        return f"they need torch built for CUDA {toolkit}, and pip installed {torch.__version__}"
    if not importlib.util.find_spec("triton"):
        return f"they need Triton, and pip installed torch {torch.__version__} without it"
    return ""


if __name__ == "__main__":
    print({"machine": find_machine_obstacle, "torch": find_torch_obstacle}[sys.argv[1]]())
