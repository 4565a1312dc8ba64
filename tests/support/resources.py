"""Counters of this process's file descriptors, threads and mapped memory, read from Linux's /proc."""

import os
import time
from contextlib import suppress
from pathlib import Path


def count_descriptors(target=""):
    """Count the open descriptors whose target contains `target`."""
    count = 0
    for link in list(Path("/proc/self/fd").iterdir()):
        with suppress(FileNotFoundError):  # that of the listing itself
            count += target in str(link.readlink())
    return count


def count_threads():
    return len(list(Path("/proc/self/task").iterdir()))


def count_shared_bytes():
    """Return the total size in bytes of ptcollect's shared-memory mappings in this process."""
    lines = [line for line in Path("/proc/self/maps").read_text().splitlines() if "memfd:ptcollect" in line]
    return sum(int(end, 16) - int(start, 16) for start, end in (line.split()[0].split("-") for line in lines))


def count_mapped_bytes():
    return int(Path("/proc/self/statm").read_text().split()[0]) * os.sysconf("SC_PAGE_SIZE")


def wait_until(condition, seconds=20.0):
    """Poll `condition` for up to `seconds`, and return whether it became true.

    Polling is needed because /proc still lists a thread for a moment after it has been joined.
    """
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.01)
    return condition()
