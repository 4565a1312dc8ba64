"""`CallCheck`: the `StepCheck` of `sync_grads`.

Each call declares what is to be averaged, and a loop may stop calling at any time. So the only suspects are the
gradients that the last call was given and has skipped.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from ptcollect.adapters.checks.comparison import Comparison
from ptcollect.adapters.checks.step_check import History, StepCheck, Suspect, suspect_all
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.model.ranks import find_peers
from ptcollect.engine.call.step_probe import StepProbe
from ptcollect.engine.distributed.engine import get_compared_parameters
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Group
from ptcollect.stages.pipeline import Pipeline

_SKIPPED = (
    "The last call did not average it, because it was frozen or had no gradient. Call sync_grads after backward(), and "
    "unfreeze the parameter before. If it belongs to one rank, do not pass it to sync_grads"
)
_checks: Any = WeakIdKeyDictionary()  # by the group's record of parameters, and then by a call's first parameter


class CallCheck(StepCheck):
    """Checks the optimizer steps between the calls of `sync_grads` on one set of parameters, over `ranks`."""

    def __init__(self, ranks: frozenset[int], name: str) -> None:
        super().__init__("sync_grads")
        self._comparisons = [Comparison(ranks, name)] if len(ranks) > 1 else []
        self._calls, self._skipped = 0, dict[int, str]()

    def begin_call(self, trained: Leaves) -> StepProbe | None:
        """Return the probe for a call that averages the gradients of `trained`."""
        self.averaged = set(map(id, trained.values()))
        return self.make_probe(lambda: trained)

    def end_call(self, params: Leaves) -> None:
        """Record which of `params` the call has skipped: the frozen ones with a gradient, or all before backward."""
        self._calls += 1
        if any(param.grad is not None for param in params.values()):
            params = {
                name: param for name, param in params.items() if not param.requires_grad and param.grad is not None
            }
        self._skipped = {id(param): name for name, param in params.items()}

    def count_calls(self) -> int:
        return self._calls

    def select_unaveraged(self, params: list[Tensor], history: History) -> list[Tensor]:
        is_after_call = self._skipped and self._calls != history.calls
        return [param for param in params if id(param) in self._skipped] if is_after_call else []

    def name_suspects(self, optimizer: Any, params: list[Tensor]) -> dict[str, Suspect]:
        return suspect_all({self._skipped[id(param)]: param for param in params}, _SKIPPED, self._comparisons)


def find_call_check(pipeline: Pipeline, layout: ModelLayout, group: Group | None) -> CallCheck | None:
    """Return the check of the calls on these parameters, or None if their replicas may differ."""
    name, first = next(iter(layout.parameters.items()), ("", None))
    is_lasting = isinstance(first, nn.Parameter)  # other tensors may be new at every step
    if not (is_lasting and pipeline.communicates and all(reducer.consensus for reducer in pipeline.reducers())):
        return None
    checks = _checks.setdefault(get_compared_parameters(group), WeakIdKeyDictionary())
    if first not in checks:
        checks[first] = CallCheck(find_peers(pipeline, group), name)
    check: CallCheck = checks[first]
    return check
