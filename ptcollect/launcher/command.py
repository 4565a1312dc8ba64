"""The command line of ``python -m ptcollect run``. It uses argparse, because it must work without an extra."""

from __future__ import annotations

import argparse
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NoReturn

from ptcollect.errors import PipelineError
from ptcollect.launcher import reporter
from ptcollect.launcher.startup import sitecustomize
from ptcollect.parsing import ALL_SHORT_NAMES, parse_pipeline
from ptcollect.stages.inputs import runs_on_weights
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.unpaired_halves import refuse_unpaired_half

_PROGRAM = "python -m ptcollect run"
_EXAMPLE = f"{_PROGRAM} sqrt8 -- torchrun --nproc-per-node 2 train.py"
_NOT_EXECUTABLE, _NOT_FOUND = 126, 127  # a shell's exit codes


def run() -> None:
    """Run a DDP job with a pipeline, without editing it, and report whether that helps."""
    parser = _build_parser()
    arguments = sys.argv[2:]
    separator = arguments.index("--") if "--" in arguments else len(arguments)
    command = arguments[separator + 1 :]
    options, unknown = parser.parse_known_args(arguments[:separator])
    if not command:
        parser.error(f"expected -- and the job's command after the pipeline, as in: {_EXAMPLE}")
    if unknown:
        parser.error(f"expected one pipeline before --, got also {' '.join(unknown)}; quote a pipeline that has spaces")
    try:
        _check_pipeline(options.pipeline)
        python_path = _extend_python_path()
    except (ValueError, PipelineError) as error:
        parser.error(str(error))
    _check_program(command[0])

    descriptor, record = tempfile.mkstemp(prefix="ptcollect-run-")
    os.close(descriptor)
    environment = os.environ | {
        "PYTHONPATH": python_path,
        sitecustomize.PIPELINE_VARIABLE: options.pipeline,
        sitecustomize.COMPARE_VARIABLE: "0" if options.no_compare else "1",
        sitecustomize.RECORD_VARIABLE: record,
        sitecustomize.PROCESS_VARIABLE: str(os.getpid()),
    }
    try:
        if sys.platform == "win32":
            _run_as_child(command, environment, record)
        else:
            _replace_process(command, environment, record)
    except OSError as error:
        sitecustomize.mark_record(record)
        _exit(_NOT_EXECUTABLE, f"cannot start {command[0]!r}: {error.strerror}; put its interpreter before a script")


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=_PROGRAM,
        usage="%(prog)s [--no-compare] PIPELINE -- COMMAND...",
        description=(
            "Run COMMAND, and attach PIPELINE to each DistributedDataParallel module that its processes build. The "
            "first steps compare it with the job's own reduction. Use the same options on every node."
        ),
        epilog=f"Example: {_EXAMPLE}",
        allow_abbrev=False,
    )
    parser.add_argument(
        "pipeline",
        metavar="PIPELINE",
        help=f"a gradient pipeline without state: {_list_short_names()}, or a Python expression of stages",
    )
    parser.add_argument("--no-compare", action="store_true", help="use the pipeline in every step, and time nothing")
    return parser


def _list_short_names() -> str:
    return ", ".join(name for name in ALL_SHORT_NAMES if _find_obstacle(parse_pipeline(name)) is None)


def _check_pipeline(text: str) -> None:
    """Raise a ValueError or a PipelineError unless `text` describes a pipeline that an unedited job can use."""
    expected = f"expected a gradient pipeline without state, such as {_list_short_names()}"
    try:
        pipeline = parse_pipeline(text)
    except (TypeError, ValueError) as error:
        if text.isidentifier():  # the parser would also suggest names that are refused here
            raise ValueError(f"{expected}, got the unknown name {text!r}") from error
        raise ValueError(str(error)) from error
    if not isinstance(pipeline, Pipeline):
        raise ValueError(f"{expected}, got {text!r}, which has no reducer; end a chain with average()")  # noqa: TRY004
    if obstacle := _find_obstacle(pipeline):
        raise ValueError(f"{expected}, got {text!r}, which {obstacle}")
    refuse_unpaired_half(text, pipeline)


def _find_obstacle(pipeline: Pipeline) -> str | None:
    """Return why an unedited job cannot use `pipeline`, and the page to read; None if it can."""
    if runs_on_weights(pipeline):
        return "averages the weights; add it to the job as docs/jobs.md and docs/local_sgd.md show"
    if pipeline.stateful:
        return "keeps state that the job's checkpoints would lack; add it to the job as docs/jobs.md shows"
    if not (pipeline.communicates and pipeline.consensus):
        return "leaves the ranks with different gradients; see docs/concepts.md for the reducers"
    if any(stage.axis is not None for stage in pipeline._traits.senders):
        return "names the dims of a mesh; see docs/meshes.md"
    return None


def _extend_python_path() -> str:
    folder = str(Path(sitecustomize.__file__).parent)
    if os.pathsep in folder:
        raise ValueError(f"PYTHONPATH cannot name {folder}; install ptcollect in a path without {os.pathsep!r}")
    previous = os.environ.get("PYTHONPATH")
    # An empty entry would add the working directory.
    return f"{folder}{os.pathsep}{previous}" if previous else folder


def _check_program(program: str) -> None:
    """Exit as a shell would if `program` cannot be started."""
    if shutil.which(program) is not None:
        return
    if os.path.exists(program):  # noqa: PTH110  # pathlib raises for a name that is too long
        _exit(
            _NOT_EXECUTABLE,
            f"{program!r} is not an executable program; put python or torchrun before a script, or ./ before a "
            "program in this folder",
        )
    fix = "do not quote the whole command" if " " in program else "check its name and PATH"
    _exit(_NOT_FOUND, f"command not found: {program!r}; {fix}")


def _exit(code: int, message: str) -> NoReturn:
    sitecustomize.print_line(message)
    sys.exit(code)


def _replace_process(command: list[str], environment: dict[str, str], record: str) -> NoReturn:
    """Become `command`. A parent that forwarded signals would double those that a whole process group receives.

    If the command is a Python program, it reports an unused pipeline itself, before it exits. `reporter` does so for
    any other.
    """
    reader, writer = os.pipe()
    line = f"ptcollect: {sitecustomize.NEVER_USED}"
    subprocess.run(
        [sys.executable, "-I", "-S", reporter.__file__, record, str(os.getpid()), line],
        stdin=reader,
        stdout=subprocess.DEVNULL,
        start_new_session=True,  # beyond the reach of Ctrl-C
        check=False,
    )
    os.set_inheritable(writer, True)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and the command would inherit that
        signal.signal(number, signal.SIG_DFL)
    _restore_affinity()
    os.execvpe(command[0], command, environment)


def _restore_affinity() -> None:
    """Let the command use all of OpenMP's places.

    Under ``OMP_PROC_BIND`` or ``OMP_PLACES``, importing torch has bound this thread to the first place. The command
    would inherit that, and run on one core.
    """
    openmp = ctypes.CDLL(None)  # torch loads the runtime with global symbols
    if not (hasattr(os, "sched_setaffinity") and hasattr(openmp, "omp_get_num_places")):
        return
    cores: set[int] = set()
    for place in range(openmp.omp_get_num_places()):  # there are none unless threads are bound
        ids = (ctypes.c_int * openmp.omp_get_place_num_procs(place))()
        openmp.omp_get_place_proc_ids(place, ids)
        cores.update(ids)
    if cores:
        os.sched_setaffinity(0, cores)


def _run_as_child(command: list[str], environment: dict[str, str], record: str) -> NoReturn:
    """Run `command` on Windows, which cannot replace a process."""
    signal.signal(signal.SIGINT, lambda *_: None)  # the console sends Ctrl-C to the command too
    code = subprocess.call(command, env=environment)
    sitecustomize.report_if_unused(record)
    Path(record).unlink()
    sys.exit(code)
