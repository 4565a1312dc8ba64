"""`python -m ptcollect doctor`: checks a launch before training."""

from __future__ import annotations

import faulthandler
import json
import os
import sys
import time
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from ptcollect.commands.arguments import check_output
from ptcollect.commands.diagnostics.examine import STEPS, Examination, examine
from ptcollect.commands.diagnostics.facts import gather_facts
from ptcollect.commands.diagnostics.launch import LaunchError, connect, read_launch
from ptcollect.commands.diagnostics.meeting import Meeting
from ptcollect.commands.launch_options import BackendOption, DeviceOption, read_device, read_time_limit
from ptcollect.foundation.files import write_file
from ptcollect.measure.devices import agree_on_device_type

RESULTS = {"ok": "[green]ok[/green]", "warning": "[yellow]warning[/yellow]", "failed": "[bold red]FAILED[/bold red]"}
LAST_WORD_SECONDS = 3.0


def doctor(
    timeout: Annotated[
        float,
        typer.Option(
            parser=read_time_limit, metavar="TIME", help='How long a check waits for other ranks: seconds, or "2min".'
        ),
    ] = 20.0,
    json_file: Annotated[
        Path | None, typer.Option("--json", metavar="FILE", help="Also write all results to FILE (on rank 0).")
    ] = None,
    device_name: DeviceOption = "",
    backend: BackendOption = "",
) -> None:
    """Check a distributed setup before training. Run it with the training job's launcher and environment.

    torchrun --nproc-per-node 4 -m ptcollect doctor

    Checks that all ranks are present, and checks their environment, versions, backends, interfaces and threads. Then
    sends data between every pair of ranks, times the first collectives, and takes a step of "sqrt8". Rank 0 prints
    one table. The exit code is 1 if any check failed. Without a launcher, only the single-process checks run.
    """
    read_device(device_name, backend)  # reject a wrong option before waiting for other ranks
    first = os.environ.get("RANK", "0") == "0"
    try:
        check_output(json_file if first else None)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--json") from None
    if first and sys.stderr.isatty():
        sys.stderr.write("checking all ranks and the connections between them\n")
    faulthandler.dump_traceback_later(STEPS * timeout + 10, exit=True)  # a wait inside C++ ends in no other way
    meeting: Meeting | None = None
    examination: Examination | None
    try:
        launch = read_launch(os.environ)
        store = connect(launch, timeout)
        device_type = device_name or agree_on_device_type(store, launch.rank, launch.world_size, timeout)
        facts = gather_facts(launch, os.environ, *read_device(device_type, backend), is_default_device=not device_name)
        meeting, examination = examine(store, launch, facts, timeout)
    except LaunchError as error:  # this rank cannot reach the others, so it must report the error itself
        examination = Examination([error.finding])
        if not first:
            sys.stderr.write(f"doctor: {error}\n")
            sys.stderr.flush()
            # torchrun ends all ranks of a host with the first that fails: let them report.
            time.sleep(LAST_WORD_SECONDS)
            raise typer.Exit(1) from None
    faulthandler.cancel_dump_traceback_later()
    if examination is None:
        raise typer.Exit(meeting.wait_for_exit_code(STEPS * timeout) if meeting else 1)
    _show(examination)
    if json_file:
        write_file(json_file, json.dumps({"ok": not examination.code, **asdict(examination)}, indent=1).encode())
    if meeting:
        meeting.dismiss(examination.code)
    raise typer.Exit(examination.code)


def _show(examination: Examination) -> None:
    """Print the findings as a table, followed by the suggested fixes."""
    console = Console(width=None if sys.stdout.isatty() else 120, highlight=False)
    table = Table(title=None, box=None, pad_edge=False)
    for heading in ("check", "", "found"):
        table.add_column(heading, overflow="fold")
    for finding in examination.findings:
        table.add_row(escape(finding.check), RESULTS[finding.level], escape(finding.what))
    console.print(table)
    to_do = [finding for finding in examination.findings if finding.fix]
    if to_do:
        console.print("\n[bold]what to do[/bold]")
    for finding in to_do:
        console.print(f"{RESULTS[finding.level]} {escape(finding.check)}: {escape(finding.fix)}", soft_wrap=True)
    failed = sum(finding.bad for finding in examination.findings)
    count = f"{failed} of {len(examination.findings)} checks failed"
    console.print(f"\n[bold red]{count}[/bold red]" if failed else "\n[green]ready to train[/green]")
