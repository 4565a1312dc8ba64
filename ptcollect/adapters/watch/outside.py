"""Parameters that an optimizer trains outside the attached model, such as a loss's class centers."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from functools import partial
from typing import Any

from torch import Tensor

from ptcollect.adapters.model.conflicts import MARK_RANK_LOCAL
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.watch.guard import Guard
from ptcollect.adapters.watch.optimizer_steps import StepListener, list_parameters
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.gradients import on_gradient
from ptcollect.foundation.options import Group
from ptcollect.foundation.torch_internals.models import collect_parameter_ids, is_ignored_by_ddp
from ptcollect.interpreters.runtime.engine import get_compared_parameters


class OutsideParameters(StepListener):
    """Warns through `guard` about unsynchronized parameters that `optimizers` train outside the attached model.

    Only parameters that get a gradient from backward count, which excludes master weights.
    """

    def __init__(self, guard: Guard, model: Any, optimizers: Sequence[Any], group: Group | None) -> None:
        super().__init__()
        self._guard, self._model, self._group = guard, model, group
        self._hooks: dict[int, Any] = {}
        self._seen: set[int] = set()
        self._trained: list[Tensor] = []
        """The outside parameters that have received their first gradient, until their optimizer steps."""
        self._group_counts: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        for optimizer in optimizers:
            self._watch_groups(optimizer)

    def stop(self) -> None:
        super().stop()
        for hook in filter(None, self._hooks.values()):
            hook.remove()

    def _watch_groups(self, optimizer: Any) -> None:
        if self._group_counts.get(optimizer) != len(optimizer.param_groups):
            self._group_counts[optimizer] = len(optimizer.param_groups)
            known, hook = collect_parameter_ids(self._model), partial(_report_gradient, weakref.ref(self))
            for param in list_parameters(optimizer):
                is_new = id(param) not in known and id(param) not in self._hooks
                if is_new and _accepts_hooks(param):
                    self._hooks[id(param)] = on_gradient(param, hook)

    def follows(self, optimizer: Any) -> bool:
        return optimizer in self._group_counts

    def after_step(self, optimizer: Any) -> None:
        self._watch_groups(optimizer)
        if not self._trained:
            return
        for param in self._trained:
            self._hooks[id(param)].remove()  # FSDP2 offloads a gradient synchronously if its parameter has a hook
        trained = {id(param) for param in self._trained} - collect_parameter_ids(self._model)
        trained.difference_update(get_compared_parameters(self._group))  # by sync_grads
        for i, group in enumerate(optimizer.param_groups):
            for j, param in enumerate(group["params"]):
                if id(param) in trained and not is_ignored_by_ddp(param) and not is_synchronized(param):
                    name = group["param_names"][j] if "param_names" in group else f"param_groups[{i}]['params'][{j}]"
                    self._guard.warn(
                        "outside",
                        f"the optimizer trains {name} of shape {tuple(param.shape)}, which is outside the model, so "
                        "this attachment does not synchronize it. Unless it belongs to one rank or your loop averages "
                        "it, also attach to the module that holds it, such as the criterion, or to each stage of a "
                        f"pipeline-parallel model. {MARK_RANK_LOCAL}",
                    )
        optimizer_ids = set(map(id, list_parameters(optimizer)))
        self._trained = [param for param in self._trained if id(param) not in optimizer_ids]


def _accepts_hooks(param: Any) -> bool:
    """Return whether autograd accumulates into `param`. torchrec's optimizers also list ShardedTensors and views."""
    return not hasattr(type(param), "local_shards") and bool(param.is_leaf)


def is_synchronized(param: Tensor) -> bool:
    """Return whether an attachment or a wrapper synchronizes `param`."""
    layout = ModelLayout({"": param})
    return bool(layout.claims or layout.wrappers)


@eager
def _report_gradient(reference: weakref.ref[OutsideParameters], param: Tensor) -> None:
    if (watcher := reference()) is not None and id(param) not in watcher._seen:
        watcher._seen.add(id(param))
        watcher._trained.append(param)
