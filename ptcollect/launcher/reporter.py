"""Prints a line if a command ends without marking its record: ``python -I -S reporter.py RECORD PROCESS LINE``.

The launcher replaces itself with the job's command, so nothing else can speak for a command that is not a Python
program. This runs beside the command only until the record is marked, usually in the first step, and then deletes it.
Its stdin is a pipe that the command holds open.
"""

from __future__ import annotations

import os
import select
import sys
from pathlib import Path

_POLL_SECONDS = 1.0


def _has_ended(process: int) -> bool:
    """Wait briefly for the command's end.

    The pipe closes even if nobody collects the exit code. The id disappears even if a daemon has inherited the pipe.
    """
    readable, _, _ = select.select([sys.stdin], [], [], _POLL_SECONDS)
    try:
        os.kill(process, 0)
    except OSError:
        return True
    return bool(readable)


def _report(record: Path, process: int, line: str) -> None:
    has_ended = False
    try:
        while record.stat().st_size == 0:
            if has_ended:
                sys.stderr.write(f"{line}\n")
                break
            has_ended = _has_ended(process)
    except OSError:  # the job has cleared its temporary files, or stderr is closed
        pass
    record.unlink(missing_ok=True)


# The child is detached, so a job that waits for all of its own children does not wait for it.
if __name__ == "__main__" and os.fork() == 0:
    _report(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
