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
    """Yield the index of a random worker to kill every `every` seconds, except in the last 15 seconds."""
    generator, kill_time = random.Random(1), begin + every
    while every and kill_time < end - 15:
        time.sleep(max(0.0, kill_time - time.time()))
        yield generator.randrange(n)
        kill_time += every


def fork_worker_process(function: Callable[[], None], wait: float) -> int:
    """Fork a process that runs `function` after `wait` seconds, and return its PID."""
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
    """Kill a child process with SIGKILL, to simulate a crash, and wait for it."""
    os.kill(process, signal.SIGKILL)
    os.waitpid(process, 0)


def free_port() -> int:
    """Return an unused TCP port on localhost."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
