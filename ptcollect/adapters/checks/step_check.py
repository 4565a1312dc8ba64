"""`StepCheck`: raises before an optimizer steps on gradients that differ between replicas.

A gradient is a *suspect* if the pipeline has not averaged it, and nothing marks its parameter as local. The loop may
have averaged it by hand, so the ranks compare samples, and only a difference is an error. A step without suspects sends
nothing, and reads no tensor. The check also records the steps for the `StepProbe` of the next call.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Tensor, nn

from ptcollect.adapters.checks.advice import FOR_OWN_LOOP
from ptcollect.adapters.checks.comparison import Comparison
from ptcollect.adapters.checks.samples import sample_values
from ptcollect.adapters.optimizer_steps import StepListener, list_parameters
from ptcollect.engine.call.metrics import can_watch_loop, process_meter
from ptcollect.engine.call.rates import Rate
from ptcollect.engine.call.step_probe import Backoff, StepProbe, Updates
from ptcollect.errors import TreeMismatchError
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals.optimizers import has_step_pre_hooks


class Suspect(NamedTuple):
    """A parameter whose gradient the pipeline has not averaged."""

    param: Any
    cause: str
    """Why not, and the fix."""
    comparisons: Sequence[Comparison]
    """The groups of ranks on which the gradient must be equal."""


@dataclass
class History:
    """What a check knows about one optimizer. Parameters are given by their ids, so that none is kept alive."""

    calls: int = 0
    """The number of pipeline calls at its last step."""
    dismissed: set[int] = field(default_factory=set)
    """The parameters that are local, or that something else synchronizes."""
    suspected: set[int] = field(default_factory=set)
    occasions: int = 0
    """The number of its steps in a row that have had suspects."""
    rates: list[Rate] = field(default_factory=list)


class _Occasion(NamedTuple):
    """Names an optimizer step alike on all ranks. No two steps have one name, because the store keeps its samples."""

    restarts: int = 0
    """How often the number of calls has gone back, as after a reset or a load."""
    calls: int = 0
    steps: int = 0
    """The steps since the last call."""

    def advance(self, calls: int) -> _Occasion:
        if calls == self.calls:
            return self._replace(steps=self.steps + 1)
        return _Occasion(self.restarts + (calls < self.calls), calls, 0)


class StepCheck(StepListener):
    """Compares a gradient when it first becomes a suspect, and while it stays one, at doubling intervals.

    Subclasses say which gradients are suspects. `owner` names the caller in errors.
    """

    def __init__(self, owner: str) -> None:
        super().__init__()
        self.owner = owner
        self.advice = FOR_OWN_LOOP
        self.averaged: set[int] = set()
        """The ids of the parameters that the pipeline's calls average."""
        self.has_seen_step = self._is_deferred = False
        self._histories: weakref.WeakKeyDictionary[Any, History] = weakref.WeakKeyDictionary()
        self._occasion = _Occasion()
        self._calls_since_probe = self._steps = 0
        self._rates: dict[int, list[Rate]] = {}
        """Those of the optimizers that have stepped since the last probe, by id."""
        self._backoff = Backoff()

    # What a subclass implements.

    def count_calls(self) -> int:
        """Return the number of calls that the pipeline has finished."""
        return 0

    def is_local_step(self) -> bool:
        """Return whether the user has declared the present step as local."""
        return False

    def has_open_call(self) -> bool:
        """Return whether a call has begun, and waits for the user to finish it."""
        return False

    def select_unaveraged(self, params: list[Tensor], history: History) -> list[Tensor]:
        """Return those of an optimizer's `params` that may be suspects. This runs in every step."""
        raise NotImplementedError(f"{type(self).__qualname__}.select_unaveraged")

    def name_suspects(self, optimizer: Any, params: list[Tensor]) -> dict[str, Suspect]:
        """Return the suspects among the `params` of `optimizer`, by name. The others are dismissed."""
        raise NotImplementedError(f"{type(self).__qualname__}.name_suspects")

    # Optimizer steps.

    def follows(self, optimizer: Any) -> bool:
        return True  # it may hold parameters that have replaced the averaged ones

    def watches_closure(self, optimizer: Any) -> bool:
        return not self._is_deferred and self.is_trained_by(optimizer)

    def is_trained_by(self, optimizer: Any) -> bool:
        """Return whether `optimizer` holds a parameter that the pipeline averages."""
        return any(map(self._has_averaged, optimizer.param_groups))

    def _has_averaged(self, group: dict[str, Any]) -> bool:
        return not self.averaged.isdisjoint(map(id, group["params"]))

    def before_step(self, optimizer: Any) -> None:
        self._is_deferred = self._may_average_in_step(optimizer)
        if not (self._is_deferred or self.has_closure):
            self._check_gradients(optimizer)

    def _may_average_in_step(self, optimizer: Any) -> bool:
        """Return whether the gradients may still be averaged, so that only the end of the step can judge them."""
        is_custom = not type(optimizer).__module__.startswith("torch.optim.")  # SAM uses only its closure's last result
        if has_step_pre_hooks(optimizer):
            return True
        return is_custom and (self.has_closure or self.has_open_call())

    def after_closure(self, optimizer: Any) -> None:
        self._check_gradients(optimizer)

    def _check_gradients(self, optimizer: Any) -> None:
        if self.is_local_step():
            return
        history = self._histories.setdefault(optimizer, History())
        calls = self.count_calls()
        suspects = self._find_due_suspects(optimizer, history)
        if history.suspected or self.is_trained_by(optimizer):  # other optimizers may step on only some ranks
            self._occasion = self._occasion.advance(calls)
        comparisons = dict.fromkeys(each for suspect in suspects.values() for each in suspect.comparisons)
        for comparison in comparisons:
            grads = {name: each.param.grad for name, each in suspects.items() if comparison in each.comparisons}
            name = comparison.find_difference(str(tuple(self._occasion)), grads)
            if name in suspects:
                history.occasions = 0  # a loop that catches the error gets it again
                raise TreeMismatchError(
                    f"{self.owner}: the gradient of {name!r} {tuple(suspects[name].param.shape)} differs between "
                    f"ranks, so optimizer.step() makes their models differ. {suspects[name].cause}"
                )
        history.calls = calls

    def _find_due_suspects(self, optimizer: Any, history: History) -> dict[str, Suspect]:
        params = self.select_unaveraged(list_parameters(optimizer), history)
        params = [param for param in params if is_autograd_leaf(param) and param.grad is not None]
        ids = set(map(id, params))
        history.occasions = history.occasions + 1 if ids else 0
        if not ids:
            return {}
        has_new_suspect = not ids <= history.suspected
        is_due = history.occasions.bit_count() == 1  # a power of two, so that the intervals double
        if not (has_new_suspect or is_due):
            return {}
        suspects = self.name_suspects(optimizer, params)
        history.suspected.update(id(suspect.param) for suspect in suspects.values())
        history.dismissed |= ids - {id(suspect.param) for suspect in suspects.values()}
        return suspects

    def after_step(self, optimizer: Any) -> None:
        if self._is_deferred:
            self._check_gradients(optimizer)
        groups = list(filter(self._has_averaged, optimizer.param_groups))
        self.has_seen_step |= bool(groups)
        if groups and not self.is_local_step():
            self._steps += 1
            self._record_rates(optimizer, [float(group["lr"]) for group in groups if _is_on_host(group.get("lr"))])

    def _record_rates(self, optimizer: Any, values: list[float]) -> None:
        history = self._histories.get(optimizer) or self._histories.setdefault(optimizer, History())
        if len(values) == len(history.rates):
            history.rates = list(map(Rate.advance, history.rates, values))
        else:
            history.rates = list(map(Rate, values))
        self._rates[id(optimizer)] = history.rates

    # Pipeline calls.

    def make_probe(self, list_weights: Callable[[], Leaves], *, was_loaded: bool = False) -> StepProbe | None:
        """Return the steps since the previous probe, for the consistency check of this call."""
        self._calls_since_probe += 1
        if self._backoff.skips_call():
            return None
        rates = [rate for each in sorted(self._rates.values()) for rate in each]
        updates = Updates(self._calls_since_probe, self._steps, rates, was_loaded)
        self._calls_since_probe, self._steps, self._rates = 0, 0, {}
        if not can_watch_loop(process_meter):
            return None
        return StepProbe(updates, lambda: sample_values(list_weights()), self._backoff, self.advice.unequal_rates)


def suspect_all(params: Leaves, cause: str, comparisons: Sequence[Comparison]) -> dict[str, Suspect]:
    """Return all `params` as suspects, or none if there are no ranks to compare them with."""
    if not comparisons:
        return {}
    return {name: Suspect(param, cause, comparisons) for name, param in params.items()}


def is_autograd_leaf(param: Any) -> bool:
    """Return whether autograd accumulates into `param`. torchrec's optimizers also list ShardedTensors and views."""
    return type(param) is nn.Parameter or (not hasattr(type(param), "local_shards") and param.is_leaf)


def _is_on_host(rate: object) -> bool:
    if isinstance(rate, (int, float)):
        return True
    return isinstance(rate, Tensor) and rate.is_cpu and rate.numel() == 1
