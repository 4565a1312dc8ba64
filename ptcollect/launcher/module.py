"""`LaunchedModule`: the pipeline on one DDP module of a job that does not know of it."""

from __future__ import annotations

import functools
import gc
import math
import weakref
from collections.abc import Callable
from typing import Any, cast

import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from ptcollect.adapters.attach import attach
from ptcollect.adapters.ddp.hook import DDPHook
from ptcollect.adapters.model.ranks import ranks_of
from ptcollect.engine.call.loss_scale import _needs_scale, _takes_scaled
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtypes import has_little_range
from ptcollect.foundation.leaves.events import is_capturing
from ptcollect.foundation.torch_internals import exists
from ptcollect.foundation.torch_internals.methods import Patch
from ptcollect.foundation.torch_internals.models import ddp_divides_by_active_ranks, ddp_hooks, rebuild_ddp_reducer
from ptcollect.foundation.torch_internals.optimizers import find_used_scalers
from ptcollect.launcher.baseline import ALL_REDUCE, BUILTIN_HOOKS, find_baseline
from ptcollect.launcher.comparison import StepComparison
from ptcollect.launcher.notices import USES_PTCOLLECT, JobNotices
from ptcollect.stages.pipeline import Pipeline


class LaunchedModule:
    """Attaches `pipeline` to `ddp`, and is the `HookOwner` of its hook.

    DDP's reducer holds the hook, and so this object, where the garbage collector cannot see it. The module is
    therefore referenced weakly.
    """

    _is_attaching = False
    """Whether the running call of `attach` is the launcher's, and not the job's."""

    def __init__(self, pipeline: Pipeline, ddp: Any, comparison: StepComparison | None, notices: JobNotices) -> None:
        self._ddp = weakref.ref(ddp)
        self._comparison = comparison
        self._notices = notices
        self._baseline = ALL_REDUCE
        self._has_begun = False
        self._last_index = math.inf
        self._is_baseline_pass = False

        LaunchedModule._is_attaching = True
        try:
            handle = attach(pipeline, ddp, replicas="trust")
        finally:
            LaunchedModule._is_attaching = False
        cast("DDPHook", handle._leave_hook()).owner = self
        for patch in _PATCHES:
            patch.install()

    # What the job does with its module before training.

    def give_way(self) -> None:
        """Restore plain DDP, because the job attaches a pipeline of its own."""
        # A job may wrap one model twice, as for evaluation. Each wrapper then has its own hook.
        if LaunchedModule._is_attaching:
            return
        ddp: Any = self._ddp()
        hook = _find_launched_hook(ddp)
        if hook is not None and exists(ddp.process_group):
            hook.owner = None
            rebuild_ddp_reducer(ddp, hook)
            hook.remove()
            self._notices.report_unused(USES_PTCOLLECT)

    def take_baseline(self, state: object, hook: Any) -> None:
        """Make the job's communication `hook` the baseline, or raise if the pipeline cannot replace it."""
        baseline = find_baseline(hook)
        ddp: Any = self._ddp()
        group = dist.group.WORLD if state is None else state  # as in torch's hooks
        has_same_ranks = isinstance(group, dist.ProcessGroup) and ranks_of(group) == ranks_of(ddp.process_group)
        if baseline is None or not has_same_ranks:
            raise build_hook_error(self._notices.name, hook)
        self._baseline = baseline

    def take_builtin_baseline(self, comm_hook_type: Any) -> None:
        """Make the job's ``BuiltinCommHookType`` the baseline."""
        self._baseline = BUILTIN_HOOKS[comm_hook_type.name]

    # Backward passes.

    def divert(self, hook: DDPHook, bucket: Any) -> Future[Tensor] | None:
        """Reduce `bucket` as the job would if the comparison asks for that; otherwise return None."""
        ddp: Any = self._ddp()
        if not self._has_begun:
            self._has_begun = True
            self._report_start(hook, ddp)
            _pass_scaler(hook)
        comparison = self._comparison
        if comparison is None:
            return None

        # The indices rise within a pass. DDP may skip unused buckets, so the first need not be 0.
        if bucket.index() <= self._last_index:
            self._is_baseline_pass = self._begin_pass(comparison, hook, ddp)
        self._last_index = bucket.index()
        if not self._is_baseline_pass:
            return None
        group = ddp.process_group
        comparison.count_baseline(self._baseline.name, self._baseline.count_bytes(bucket.buffer(), group.size()))
        return self._baseline.hook(group, bucket)

    def _begin_pass(self, comparison: StepComparison, hook: DDPHook, ddp: Any) -> bool:
        if ddp_divides_by_active_ranks(ddp):  # torch's hooks would divide by all ranks
            comparison.cancel("join() divides by the number of active ranks")
        if is_capturing():  # its replays would repeat this pass's reduction forever
            comparison.cancel("a CUDA graph captures the step")
        is_baseline_pass = comparison.begin_pass(hook._meter)
        if comparison.has_ended:
            self._comparison = None
        return is_baseline_pass

    def _report_start(self, hook: DDPHook, ddp: Any) -> None:
        group = ddp.process_group
        count = sum(param.numel() for param in hook._names or ())
        text = (
            f"{self._notices.name} averages the gradients of {type(ddp.module).__name__} ({count:,} parameters) over "
            f"{group.size()} ranks, in place of {self._baseline.name}"
        )
        if self._comparison is not None and not self._comparison.has_ended:
            text += "; the first steps compare the two"
        self._notices.report_used(text, is_first_rank=group.rank() == 0)


def _find_launched_hook(ddp: Any) -> DDPHook | None:
    hooks = (hook for hook in ddp_hooks(ddp) if isinstance(hook, DDPHook) and hook.owner is not None)
    return next(hooks, None)


def _find_owner(ddp: Any) -> LaunchedModule | None:
    hook = _find_launched_hook(ddp)
    return None if hook is None else cast("LaunchedModule", hook.owner)


def _wrap_registration(register: Callable[[Any, object, Any], None]) -> Callable[..., None]:
    @functools.wraps(register)
    def register_comm_hook(self: Any, state: object, hook: Any) -> None:
        owner = _find_owner(self)
        if owner is not None and not isinstance(hook, DDPHook):
            owner.take_baseline(state, hook)
            return
        if owner is not None and hook.owner is not owner:  # otherwise DDP's reducer is being rebuilt
            owner.give_way()
        register(self, state, hook)

    return register_comm_hook


def _wrap_builtin_registration(register: Callable[[Any, Any], None]) -> Callable[..., None]:
    @functools.wraps(register)
    def register_builtin_comm_hook(self: Any, comm_hook_type: Any) -> None:
        owner = _find_owner(self)
        if owner is None:
            register(self, comm_hook_type)
        else:
            owner.take_builtin_baseline(comm_hook_type)

    return register_builtin_comm_hook


# On the class, because a wrapped method of an instance would keep that alive until a garbage collection.
_PATCHES = (
    Patch(DistributedDataParallel, "register_comm_hook", _wrap_registration),
    Patch(DistributedDataParallel, "_register_builtin_comm_hook", _wrap_builtin_registration),
)


def build_hook_error(name: str, hook: Any) -> PipelineError:
    """Return the error for a job's communication `hook` that the pipeline `name` cannot replace."""
    return PipelineError(
        f"python -m ptcollect run {name}: expected no communication hook, or torch's fp16 or bf16 hook over DDP's own "
        f"ranks, got {getattr(hook, '__qualname__', hook)}. DDP accepts only one hook; switch the job's off, or run "
        "the job without this command"
    )


def _pass_scaler(hook: DDPHook) -> None:
    """Give `hook` the job's GradScaler as ``loss_scale``, if that matters. The job has scaled its first loss by now.

    Without it, float16 values would saturate instead of overflowing, and the scaler would not skip the step.
    """
    sums_in_float16 = any(has_little_range(param.dtype) for param in hook._names or ())
    if not (sums_in_float16 or _needs_scale(hook.pipeline)):
        return
    if find_used_scalers():
        gc.collect()  # the scaler of an earlier trial may be left on some ranks
    scalers = find_used_scalers()
    if len(scalers) == 1:
        hook._options["loss_scale"] = scalers[0]
    elif scalers and _takes_scaled(hook.pipeline):  # any scale lets the values overflow, and none changes their mean
        hook._options["loss_scale"] = lambda: max(scaler.get_scale() for scaler in scalers)
    elif scalers:
        raise PipelineError(
            f"python -m ptcollect run: {hook.pipeline.as_typed} needs this model's loss scale, but the job has "
            f"{len(scalers)} GradScalers; call attach with loss_scale=, or use sqrt8"
        )
