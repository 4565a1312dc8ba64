"""Runs at the start of every interpreter under ``python -m ptcollect run``, and wraps DDP once torch is imported.

Such an interpreter may never import torch, or belong to an environment without ptcollect. So this file imports only
modules that start fast, and ptcollect only when the process trains. Under its name in the package, it does nothing.
"""

from __future__ import annotations

import atexit
import os
import sys

TYPE_CHECKING = False  # importing typing takes several milliseconds
if TYPE_CHECKING:
    from typing import Any

PIPELINE_VARIABLE = "PTCOLLECT_RUN_PIPELINE"
COMPARE_VARIABLE = "PTCOLLECT_RUN_COMPARE"
RECORD_VARIABLE = "PTCOLLECT_RUN_RECORD"
"""Names a temporary file, which stays empty until a process has used the pipeline or has said why it does not."""
PROCESS_VARIABLE = "PTCOLLECT_RUN_PROCESS"
"""The id of the command's own process."""

NEVER_USED = (
    "the pipeline was not used, because no process of the command on this machine has averaged gradients with "
    "DistributedDataParallel. For a model without DDP, or with FSDP or DeepSpeed, see docs/jobs.md. The command cannot "
    "reach a Python that runs with -I, -E or -S, or whose PYTHONPATH the job replaces"
)


def print_line(text: str) -> None:
    """Write one line to stderr. A job must not fail because it has closed that stream."""
    try:
        sys.stderr.write(f"ptcollect: {text}\n")
        sys.stderr.flush()
    except (AttributeError, OSError, ValueError):
        return


def mark_record(path: str) -> None:
    """Record that the line `NEVER_USED` is not needed. The file is missing on other machines, and is never created."""
    try:
        descriptor = os.open(path, os.O_WRONLY)
        os.write(descriptor, b"x")
        os.close(descriptor)
    except OSError:
        return


def report_if_unused(path: str) -> None:
    """Print `NEVER_USED` if the record at `path` is still empty."""
    try:
        is_empty = os.stat(path).st_size == 0  # noqa: PTH116  # importing pathlib takes several milliseconds
    except OSError:
        return
    if is_empty:
        mark_record(path)
        print_line(NEVER_USED)


class _TorchPatcher:
    """An import finder that finds nothing itself, and patches torch when its import has finished."""

    def __init__(self) -> None:
        # The job may change its environment later.
        self._pipeline = os.environ[PIPELINE_VARIABLE]
        self._compares = os.environ.get(COMPARE_VARIABLE) == "1"
        self._record = os.environ.get(RECORD_VARIABLE, "")
        self._job: Any = None
        self._has_patched = False
        self._has_failed = False
        self._has_seen_step = False

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        """Return the other finders' spec of torch, with a loader that also patches it."""
        if name != "torch" or self._has_patched:
            return None
        for finder in sys.meta_path:
            if finder is self or not hasattr(finder, "find_spec"):
                continue
            spec = finder.find_spec(name, path, target)
            if spec is not None:
                self._extend_loader(spec.loader)
                return spec
        return None

    def _extend_loader(self, loader: Any) -> None:
        if loader is None:  # a mere folder named torch
            return
        execute = loader.exec_module

        def execute_and_patch(module: Any) -> None:
            execute(module)
            if module.__name__ == "torch":  # some loaders serve many modules
                self.patch_torch()

        loader.exec_module = execute_and_patch

    def patch_torch(self) -> None:
        """Wrap DDP's constructor, and watch for the first optimizer step."""
        if self._has_patched:
            return
        self._has_patched = True
        import functools

        try:
            from torch.nn.parallel import DistributedDataParallel
            from torch.optim.optimizer import register_optimizer_step_post_hook
        except ImportError:  # this torch is too old for ptcollect
            return
        construct = DistributedDataParallel.__init__

        @functools.wraps(construct)
        def construct_and_attach(ddp: Any, *args: Any, **kwargs: Any) -> None:
            job = self._load_job()
            if job is None:
                construct(ddp, *args, **kwargs)
            else:
                job.construct_ddp(construct, ddp, args, kwargs)

        DistributedDataParallel.__init__ = construct_and_attach  # type: ignore[method-assign,assignment]
        register_optimizer_step_post_hook(self._note_step)

    def _note_step(self, optimizer: Any, *_: object) -> None:
        # The hook stays, because torch is iterating over the hooks.
        import torch

        if torch.compiler.is_compiling() or self._has_seen_step:
            return
        if torch.distributed.is_available() and torch.distributed.is_initialized():
            job = self._load_job()
            self._has_seen_step = job is None or job.inspect_step(optimizer)

    def _load_job(self) -> Any:
        """Return this process's `LaunchedJob`, or None if this interpreter lacks ptcollect."""
        if self._job is None and not self._has_failed:
            try:
                # By name, because the package imports this file, and its imports must not form a cycle.
                module = __import__("ptcollect.launcher.job", fromlist=["LaunchedJob"])
            except ImportError as error:
                self._has_failed = True
                mark_record(self._record)
                print_line(
                    f"{self._pipeline} is not used, because {sys.executable} cannot import ptcollect's launcher "
                    f"({error}); install the same ptcollect in the job's environment"
                )
                return None
            self._job = module.LaunchedJob(self._pipeline, self._record, compares=self._compares)
        return self._job


def _report_at_exit(process: str, record: str) -> None:
    if str(os.getpid()) == process:  # a forked child inherits the handler
        report_if_unused(record)


def _run_next_sitecustomize() -> None:
    """Import the ``sitecustomize`` that this one hides, if there is one."""
    folder = os.path.dirname(__file__)  # noqa: PTH120
    sys.path[:] = [entry for entry in sys.path if entry != folder]
    this_module = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this_module)  # the running import looks it up


def _start() -> None:
    if PIPELINE_VARIABLE in os.environ:
        patcher = _TorchPatcher()
        sys.meta_path.insert(0, patcher)
        if "torch" in sys.modules:  # a .pth file has imported it
            patcher.patch_torch()
        atexit.register(_report_at_exit, os.environ.get(PROCESS_VARIABLE, ""), os.environ.get(RECORD_VARIABLE, ""))
    _run_next_sitecustomize()


if __name__ == "sitecustomize":
    _start()
