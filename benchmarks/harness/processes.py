"""Starts and kills the processes of the fault benchmarks."""

from __future__ import annotations

import os
import random
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable
from typing import Any

import torch


def victims(n: int, begin: float, end: float, every: float) -> Any:
    """Who is to be killed, when it is time; nobody in the last 15 seconds."""
    chance, at = random.Random(1), begin + every
    while every and at < end - 15:
        time.sleep(max(0.0, at - time.time()))
        yield chance.randrange(n)
        at += every


def forked(function: Callable[[], None], wait: float) -> int:
    """A process that runs `function` after `wait` seconds."""
    process = os.fork()
    if not process:
        try:
            time.sleep(wait)
            torch.set_num_threads(1)
            function()
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            os._exit(0)
    return process


def kill(process: int) -> None:
    """As an outage would."""
    os.kill(process, signal.SIGKILL)
    os.waitpid(process, 0)


def free_port() -> int:
    """One that nobody listens on."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        return int(taken.getsockname()[1])
