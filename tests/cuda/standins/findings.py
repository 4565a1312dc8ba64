"""Reports the problems that the stand-in GPUs detect, with the Python stack that caused them.

A finding is printed and appended to the file STANDIN_LOG, which fails the running test, or `run`. Its kinds are:

- "race": two accesses to device memory, one of them a write, that no event orders.
- "stray context": a rank has created a context on a second GPU.
- "early abort": a communicator was aborted with launches that the host had not seen finish.
- "capture": CUDA forbids a call during or after a capture, or a replay would not repeat the captured work.
- "nccl error": NCCL would have rejected a call.
- "kernel without values": the stand-ins cannot compute a kernel, so its results are wrong.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import os
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.cuda.standins.library import Listener, load_driver

_FRAMES_SHOWN = 12


class Finding(NamedTuple):
    """A problem or a host synchronization that the stand-in GPUs have detected.

    `stack` has entries such as "cuda/streams.py:97", innermost first.
    """

    kind: str
    text: str
    stack: list[str]

    def __str__(self) -> str:
        return f"{self.kind}: {self.text}; at {' < '.join(self.stack[:_FRAMES_SHOWN]) or 'a C++ thread'}"


_captures: list[tuple[tuple[str, ...], list[Finding]]] = []
_contexts: list[Finding] = []
_reported: set[tuple[str, str]] = set()


@contextlib.contextmanager
def capture(*kinds: str) -> Iterator[list[Finding]]:
    """Yield a list that collects the GPU emulator's reports of the given `kinds`, which are then not logged.

    A kind is a problem such as "race", or "host wait" for host-device synchronizations. All threads are covered.
    """
    captured: list[Finding] = []
    _captures.append((kinds, captured))
    try:
        yield captured
    finally:
        _captures.pop()


def ignore(kind: str) -> None:
    """Stop reporting problems of this `kind`, such as "race", in this process."""
    _captures.insert(0, ((kind,), []))


def start_listening() -> None:
    """Register the callback through which the stand-in driver reports problems, until the interpreter exits."""
    load_driver().standin_set_listener(_receive)
    atexit.register(load_driver().standin_set_listener, None)


@Listener
def _receive(kind: bytes, text: bytes) -> None:
    if kind == b"host wait" and not _captures:
        return
    finding = Finding(kind.decode(), text.decode(), _describe_stack())
    if finding.kind == "context":
        _contexts.append(finding)
        if len(_contexts) == 1 or "RANK" not in os.environ:
            return
        finding = Finding("stray context", f"{finding.text} after [{_contexts[0]}]", finding.stack)
    receivers = [captured for kinds, captured in _captures if finding.kind in kinds]
    for captured in receivers:
        captured.append(finding)
    if not receivers and finding.kind != "host wait":
        _report(finding)


def _report(finding: Finding) -> None:
    if (finding.kind, finding.text) in _reported:
        return
    _reported.add((finding.kind, finding.text))
    line = f"stand-in GPU, rank {os.environ.get('RANK', '0')}: {finding}\n"
    if not finding.stack:
        line += _describe_native_stack()
    sys.stderr.write(line)
    with Path(os.environ["STANDIN_LOG"]).open("a") as log:
        log.write(line)


def _describe_stack() -> list[str]:
    frames = traceback.walk_stack(sys._getframe())
    places = ("/".join(frame.f_code.co_filename.split("/")[-2:]) + f":{line}" for frame, line in frames)
    return [place for place in places if not place.startswith("standins/")]


def _describe_native_stack() -> str:
    """Return a line for each frame outside Python; `c++filt` makes the names readable."""
    libc, addresses = ctypes.CDLL(None), (ctypes.c_void_p * 40)()
    libc.backtrace_symbols.restype = ctypes.POINTER(ctypes.c_char_p)
    count = libc.backtrace(addresses, len(addresses))
    frames = (symbol.decode().rpartition("/")[2] for symbol in libc.backtrace_symbols(addresses, count)[:count])
    interpreter = "python", "libpython", "libffi", "_ctypes"
    return "".join(f"    {frame}\n" for frame in frames if not frame.startswith(interpreter))
