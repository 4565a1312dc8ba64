"""`LaunchedJob`: what a process under ``python -m ptcollect run`` does when it builds DDP, and at its first step."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from ptcollect import __version__
from ptcollect.adapters.model.layout import describe_model
from ptcollect.adapters.optimizer_steps import list_parameters
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.torch_internals.models import ddp_hooks, ddp_uses_python_reducer
from ptcollect.foundation.torch_internals.optimizers import list_running_steps
from ptcollect.launcher.comparison import StepComparison
from ptcollect.launcher.handshake import check_settings, post_settings
from ptcollect.launcher.module import LaunchedModule, build_hook_error
from ptcollect.launcher.notices import USES_PTCOLLECT, JobNotices, explain_first_step
from ptcollect.parsing import parse_pipeline


class LaunchedJob:
    """One process's part of a job that the command has started.

    Args:
        name: the pipeline, as the user has typed it.
        record: the path of the command's record; see `sitecustomize.RECORD_VARIABLE`.
        compares: whether the first steps compare the pipeline with the job's own reduction.
    """

    def __init__(self, name: str, record: str, *, compares: bool) -> None:
        self._name = name
        self._pipeline = parse_pipeline(name)
        self._compares = compares
        self._notices = JobNotices(name, record)
        self._comparisons: WeakKeyDictionary[Any, StepComparison] = WeakKeyDictionary()
        """By process group."""

    @eager  # `replicate()` builds its DDP in a forward pass, which may be compiled
    def construct_ddp(self, construct: Callable[..., None], ddp: Any, args: Any, kwargs: dict[str, Any]) -> None:
        """Call DDP's constructor, `construct`, and attach the pipeline.

        All ranks are here together, which is not certain of any later moment, such as the first forward pass.
        """
        settings = f"{self._pipeline!r}{'' if self._compares else ' with --no-compare'} of ptcollect {__version__}"
        post_settings(settings)
        construct(ddp, *args, **kwargs)
        arguments = inspect.signature(construct).bind(ddp, *args, **kwargs).arguments
        has_synchronized = (kwargs | arguments).get("init_sync", True) and hasattr(ddp, "reducer")
        check_settings(settings, ddp.process_group, have_all_posted=has_synchronized)

        if obstacle := _find_obstacle(ddp):
            self._notices.report_unused(obstacle)
        elif hooks := ddp_hooks(ddp):  # the option mixed_precision registers one
            raise build_hook_error(self._name, hooks[0])
        else:
            LaunchedModule(self._pipeline, ddp, self._find_comparison(ddp), self._notices)

    def _find_comparison(self, ddp: Any) -> StepComparison | None:
        if not self._compares:
            return None
        group = ddp.process_group
        if group not in self._comparisons:
            self._comparisons[group] = StepComparison(self._name, ddp.device, reports=group.rank() == 0)
        return self._comparisons[group]

    @eager
    def inspect_step(self, optimizer: Any) -> bool:
        """Say why if training does not use the pipeline. Return False if this step of `optimizer` trains nothing."""
        only_creates_state = list_running_steps() is None
        params = [param for param in list_parameters(optimizer) if param.grad is not None]
        if only_creates_state or not params:
            return False
        reason = explain_first_step(params, self._notices)
        if reason is not None:
            self._notices.report_unused(reason)
        return True


def _find_obstacle(ddp: Any) -> str | None:
    """Return why `ddp` keeps its own reduction, or None if the pipeline can replace that."""
    if ddp.process_group.size() == 1:
        return "DDP has only one rank, and sends nothing"
    if not hasattr(ddp, "reducer"):
        return "DDP delays the all-reduce of all parameters, which bypasses its communication hook"
    if ddp_uses_python_reducer(ddp):
        return 'DDP has no communication hook under optimize_ddp="python_reducer"; remove that setting'
    if not dist.is_initialized():
        return "DDP runs without a default process group; call attach as docs/training.md shows"
    layout = describe_model(ddp)
    if layout.claims:
        return USES_PTCOLLECT
    if layout.units:
        return "the model inside DDP uses FSDP2; call attach as docs/meshes.md shows"
    return None
