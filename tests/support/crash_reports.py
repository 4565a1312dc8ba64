"""Makes a rank that crashes print its Python stacks and the native stack of the faulting thread.

``addr2line -Cfe LIBRARY OFFSET`` names a frame that is printed as ``LIBRARY(+OFFSET)``. torch's own handler for fatal
signals is no alternative: it allocates, and so can crash again on a corrupt heap.
"""

from __future__ import annotations

import ctypes
import faulthandler
import functools
import subprocess
import sys
import tempfile
from pathlib import Path


@functools.cache
def build_native_handler() -> ctypes.CDLL | None:
    """Compile and load native_backtrace.c; return None without a C compiler or ``execinfo.h``."""
    source = Path(__file__).with_name("native_backtrace.c")
    try:
        with tempfile.TemporaryDirectory() as folder:
            library = f"{folder}/native_backtrace.so"
            subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True, capture_output=True)
            return ctypes.CDLL(library)
    except (OSError, subprocess.CalledProcessError):
        return None


def enable_crash_reports() -> None:
    """Report fatal signals on this process's stderr."""
    faulthandler.disable()  # pytest's, inherited by fork, writes to the terminal and not to the test's report
    if library := build_native_handler():
        library.install_handlers()
    faulthandler.enable(sys.stderr)  # runs first, and then calls the handler that it replaced
