"""Run a measurement in a forked process, because the mocks of the GPU, NCCL and gloo cannot be uninstalled."""

from __future__ import annotations

import multiprocessing
import traceback
import warnings
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any, TypeVar

import torch

T = TypeVar("T")
TIMEOUT = 300  # seconds for one measurement


class MeasurementError(RuntimeError):
    """The process of a measurement raised, crashed or ran out of time."""


def run_forked(title: str, measure: Callable[[], T]) -> T:
    """Return the result of `measure`, or raise a `MeasurementError` that starts with `title`."""
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)])  # its imports are slow, so all children inherit them
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    child = context.Process(target=_send_result, args=(sender, measure))
    child.start()
    sender.close()
    try:
        result, error = receiver.recv() if receiver.poll(TIMEOUT) else (None, f"no result within {TIMEOUT} s")
    except EOFError:
        result, error = None, "the process crashed"
    finally:
        child.kill()
        child.join()
        receiver.close()
    if error:
        raise MeasurementError(f"{title}: {error}")
    return result


def _send_result(pipe: Connection, measure: Callable[[], Any]) -> None:
    warnings.simplefilter("ignore")
    try:
        pipe.send((measure(), None))
    except Exception:
        pipe.send((None, traceback.format_exc()))
