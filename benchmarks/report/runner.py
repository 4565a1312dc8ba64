"""Runs the parts of the report, each on its own ranks and within its time limit, and rewrites the report's files."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.report.environment import describe_environment, run_device_tests
from benchmarks.report.json_report import format_json
from benchmarks.report.markdown import format_report, summarize_error
from benchmarks.report.ranks import Layout, PartError, PartStoppedError, Ranks
from benchmarks.report.results import Results, Verdict
from ptcollect.commands.diagnostics.finding import ranks as format_ranks
from ptcollect.foundation.files import write_file


@dataclass(frozen=True)
class Part:
    name: str
    """``--parts`` selects a part by this name, or by its first word."""
    layout: Layout
    seconds: float
    """The time limit, which includes the start of the ranks."""
    function: Callable[[PartRun], None]
    """It runs in a thread of the parent, and gives the ranks their work."""


class Report:
    """Fills in `results`, and keeps the file `output` and the JSON beside it up to date.

    No part runs beyond `seconds` from now.
    """

    def __init__(self, results: Results, output: Path, seconds: float = math.inf) -> None:
        self.results = results
        self.output = output
        self._start = time.monotonic()
        self.deadline = self._start + seconds
        # A part holds this lock except while it waits for its ranks, so only one at a time touches the results.
        self.lock = threading.Lock()

    def run_stages(self, stages: Sequence[Sequence[Part]], tests: str | None = None) -> None:
        """Run the stages in order, and the parts of each stage together. Finally, run pytest on the path `tests`."""
        device_type = self.results.layout.device_type
        with self.record_errors("environment"):
            self.results.environment = describe_environment(device_type)
        for parts in stages:
            self._run_together(parts)
        if tests:
            self.show("device tests ...")
            with self.record_errors("device tests"):
                self.results.tests = run_device_tests(tests, device_type)
        self.results.is_complete = True
        self._write_files()

    def _run_together(self, parts: Sequence[Part]) -> None:
        # Each rank keeps a core busy, and the time limits assume that it has one.
        ranks_per_part = sum(part.layout.ranks for part in parts) / len(parts)
        threads = max(int(_count_cores() / ranks_per_part), 1)
        # Each stage gets new threads, because a part may move its thread to another network namespace.
        with ThreadPoolExecutor(threads) as pool:
            try:
                list(pool.map(self._run_part, parts))
            except KeyboardInterrupt:
                self.deadline = -math.inf  # otherwise the parts would replace their interrupted ranks
                raise

    def _run_part(self, part: Part) -> None:
        start = time.monotonic()
        with contextlib.closing(Ranks(part.layout)) as ranks, self.lock:
            self.show(f"{part.name}: started")
            try:
                with self.record_errors(part.name):
                    part.function(PartRun(self, part, ranks))
            except PartStoppedError as error:
                self._record_error(f"the rest of {part.name}", str(error))
            seconds = time.monotonic() - start
            self.results.part_seconds[part.name] = seconds
            self.show(f"{part.name}: ended after {seconds:.0f} s")
            self._write_files()

    @contextlib.contextmanager
    def record_errors(self, title: str) -> Iterator[None]:
        """Record an error under `title` instead of raising it, and rewrite the files."""
        try:
            yield
        except PartStoppedError:
            raise
        except PartError as error:
            self._record_error(title, str(error))
        except Exception as error:  # the rest is still worth running
            self._record_error(title, f"{error!r}\n{traceback.format_exc()}")
        self._write_files()

    def _record_error(self, title: str, text: str) -> None:
        self.results.errors[title] = text
        self.show(f"  FAILED: {title}. {summarize_error(text)}")

    def _write_files(self) -> None:
        write_file(self.output, format_report(self.results).encode())
        write_file(self.output.with_suffix(".json"), format_json(self.results).encode())

    def show(self, text: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self._start), 60)
        print(f"[{minutes}:{seconds:02}] {text}", flush=True)  # a notebook reads a pipe


class PartRun:
    """A running part's access to its ranks and to the results."""

    def __init__(self, report: Report, part: Part, ranks: Ranks) -> None:
        self.results = report.results
        self.show = report.show
        self.name = part.name
        self.layout = part.layout
        self._report = report
        self._ranks = ranks
        self._deadline = time.monotonic() + part.seconds

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call ``function(*arguments, device)`` on all ranks, note their warnings, and return the result of rank 0.

        Raises:
            PartError: a rank raised, exited or hung. The next call gets new ranks.
            PartStoppedError: no call can succeed any more.
        """
        seconds = min(self._deadline, self._report.deadline) - time.monotonic()
        if seconds <= 0:
            raise PartStoppedError("Not run, because the time was up. Raise --timeout, or select fewer --parts.")
        self._report.lock.release()
        try:
            answer = self._ranks.run(partial(function, *arguments), seconds)
        finally:
            self._report.lock.acquire()
        for warning in dict.fromkeys(text for _, text in answer.warnings):
            senders = format_ranks(rank for rank, text in answer.warnings if text == warning)
            note = f"Warning: {' '.join(warning.split())} ({senders})"
            if note not in self.results.notes:
                self.results.notes.append(note)
        return answer.result

    def attempt(self, title: str) -> contextlib.AbstractContextManager[None]:
        """Announce a measurement, and return a context whose failure does not stop the part."""
        self.show(f"{title} ...")
        return self._report.record_errors(title)

    def check(self, title: str, function: Callable[..., Verdict], *arguments: Any) -> None:
        """Record the verdict of ``function(*arguments, device)``. A failure does not stop the part."""
        verdicts = self.results.checks.setdefault(self.name, {})
        with self._report.record_errors(f"{self.name}: {title}"):
            try:
                verdicts[title] = self.call(function, *arguments)
            except PartError:
                verdicts[title] = Verdict(has_passed=False)
                raise
            if not verdicts[title].has_passed:
                raise PartError(verdicts[title].text)


def _count_cores() -> int:
    if hasattr(os, "sched_getaffinity"):  # a container may have only some of the machine's cores
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1
