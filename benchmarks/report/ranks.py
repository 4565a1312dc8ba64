"""Runs the parts of the report on ranks, which are replaced after a part that raises, crashes or hangs."""

from __future__ import annotations

import contextlib
import faulthandler
import multiprocessing
import os
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from benchmarks.harness.shared_gpu import list_shared_gpu_settings
from ptcollect.measure.devices import get_device_id, wait_for_ranks

_HOST = "127.0.0.1"
_LOG_LINES = 150  # enough for the stacks of ranks that hang
_EXIT_SECONDS = 10


class PartError(Exception):
    """A part of the report has failed. The first line of the message says how."""


class PartStoppedError(Exception):
    """The rest of a part cannot run."""


@dataclass(frozen=True)
class Layout:
    device_type: str
    ranks: int
    nodes: int = 1
    """The number of nodes that the ranks are told of. They are all on this machine."""
    gpus: int = 0
    """The number of GPUs that the ranks are dealt to."""
    has_process_group: bool = True

    @property
    def shares_gpu(self) -> bool:
        return 0 < self.gpus < self.ranks


class Answer(NamedTuple):
    result: Any = None
    warnings: tuple[tuple[int, str], ...] = ()
    """Each warning's rank and text."""
    error: str = ""


class Ranks:
    """One process for each rank of `layout`. They start with the first part, and serve the next ones too."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self._processes: dict[Connection, BaseProcess] = {}
        self._resources = contextlib.ExitStack()
        self._cannot_start = False

    def run(self, part: Callable[[torch.device], Any], timeout: float) -> Answer:
        """Call `part` with its device on every rank, and return the result of rank 0 and the warnings of all.

        Raises:
            PartError: a rank raised or exited, or did not start and finish within `timeout` seconds.
            PartStoppedError: the ranks could not connect in an earlier call.
        """
        if self._cannot_start:
            raise PartStoppedError("Not run, because the ranks could not connect.")
        deadline = time.monotonic() + timeout
        if not self._processes:
            self._cannot_start = True
            self._start(timeout)
            self._cannot_start = False
        timeout = max(deadline - time.monotonic(), 0)
        for pipe in self._processes:
            with contextlib.suppress(OSError):  # `_collect` reports a rank that has exited
                pipe.send((part, timeout))
        return self._collect(timeout)

    def close(self, patience: float = _EXIT_SECONDS) -> None:
        """Let the ranks exit, and kill those that have not after `patience` seconds."""
        deadline = time.monotonic() + patience
        for pipe in self._processes:
            pipe.close()
        for process in self._processes.values():
            process.join(max(deadline - time.monotonic(), 0))
            process.kill()
            process.join(_EXIT_SECONDS)
        self._processes.clear()
        self._resources.close()

    def _start(self, timeout: float) -> None:
        self._log = Path(self._resources.enter_context(tempfile.TemporaryDirectory()), "log")
        self._log.touch()
        self._store = dist.TCPStore(_HOST, 0, is_master=True, wait_for_workers=False)
        context = multiprocessing.get_context("spawn")  # CUDA does not survive a fork
        for rank in range(self.layout.ranks):
            ours, theirs = context.Pipe()
            arguments = (self.layout, rank, self._store.port, self._log, theirs)
            process = context.Process(target=_serve_parts, args=arguments, daemon=True)
            process.start()
            theirs.close()
            self._processes[ours] = process
        self._collect(timeout)

    def _collect(self, timeout: float) -> Answer:
        deadline, pipes = time.monotonic() + timeout, list(self._processes)
        answers: dict[Connection, Answer] = {}
        while waiting := [pipe for pipe in pipes if pipe not in answers]:
            ready = wait(waiting, max(deadline - time.monotonic(), 0))
            answers |= {pipe: self._receive(pipe) for pipe in ready}
            errors = [f"Rank {pipes.index(pipe)}: {answers[pipe].error}" for pipe in ready if answers[pipe].error]
            notes = tuple(each for pipe in pipes if pipe in answers for each in answers[pipe].warnings)
            if errors or not ready:
                output = self._log.read_text("utf-8", "replace").splitlines()[-_LOG_LINES:]
                self.close(patience=0)
                errors = errors or [f"No result within {round(timeout, 1):g} s. If it is only slow, raise --timeout."]
                errors += [f"Rank {rank} had warned: {text}" for rank, text in notes]
                raise PartError("\n".join([*errors, *(["The ranks' last output:", *output] if output else [])]))
        return Answer(answers[pipes[0]].result, notes)

    def _receive(self, pipe: Connection) -> Answer:
        try:
            return pipe.recv()
        except (EOFError, OSError):
            self._processes[pipe].join(_EXIT_SECONDS)
            return Answer(error=f"exited with code {self._processes[pipe].exitcode}")


def _serve_parts(layout: Layout, rank: int, port: int, log: Path, pipe: Connection) -> None:
    with log.open("a") as file:  # NCCL_DEBUG would bury the progress
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    faulthandler.enable()
    caught: list[warnings.WarningMessage] = []

    def list_warnings() -> tuple[tuple[int, str], ...]:
        return tuple(dict.fromkeys((rank, str(each.message)) for each in caught))

    try:
        device = _connect(layout, rank, port)
        pipe.send(Answer())
        while True:
            try:
                part, timeout = pipe.recv()
            except EOFError:
                break
            # The stacks reach the log just before the parent gives up.
            faulthandler.dump_traceback_later(max(timeout - 1, 1))
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("default", RuntimeWarning)  # such as a Triton kernel that fails its check
                result = part(device)
            faulthandler.cancel_dump_traceback_later()
            pipe.send(Answer(result, list_warnings()))
    except Exception as error:
        summary = f"{type(error).__name__}: {error}".splitlines()[0]
        pipe.send(Answer(warnings=list_warnings(), error=f"{summary}\n{traceback.format_exc()}"))
        pipe.poll(None)  # an exit would raise errors on the other ranks, which could arrive first
    else:
        if layout.has_process_group:
            dist.destroy_process_group()


def _connect(layout: Layout, rank: int, port: int) -> torch.device:
    """Set the variables that torchrun would set, create the default group, and return this rank's device."""
    node_size = layout.ranks // layout.nodes
    node, local_rank = divmod(rank, node_size)
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(layout.ranks), MASTER_ADDR=_HOST, MASTER_PORT=str(port))
    os.environ.update(GROUP_RANK=str(node), GROUP_WORLD_SIZE=str(layout.nodes))
    os.environ.update(LOCAL_RANK=str(local_rank), LOCAL_WORLD_SIZE=str(node_size))
    if "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(1)
    device = torch.device("cpu")
    if layout.device_type == "cuda":
        if layout.shares_gpu:
            os.environ.update(list_shared_gpu_settings(rank))
        if layout.nodes > 1:  # two communicators run at the same time, which can deadlock without it
            os.environ.setdefault("NCCL_LAUNCH_ORDER_IMPLICIT", "1")
        device = torch.device("cuda", rank % layout.gpus)
        torch.cuda.set_device(device)
    if not layout.has_process_group:
        return device
    dist.init_process_group(
        "nccl" if device.type == "cuda" else "gloo",
        store=dist.TCPStore(_HOST, port),
        rank=rank,
        world_size=layout.ranks,
        timeout=timedelta(hours=1),  # the parent ends a part that hangs
        device_id=get_device_id(device),
    )
    wait_for_ranks(device)
    return device
