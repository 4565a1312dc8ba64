"""`StepCounter`: tracks which optimizers are in use, and which of their steps advance the pipeline.

The steps of one optimizer, the leader, are counted; at first that is the last one given. Three rules cover the others:

* A new optimizer replaces those whose parameters it holds, the leader included. If it leaves some of their gradients
  unused, its first step waits for another new optimizer.
* A step ends only after the optimizers that regularly step on the same gradients as the leader.
* An optimizer that takes a whole round of steps while the leader is idle, and twice as many as it usually does, leads
  until that one steps again. Those steps count too.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import Tensor

from ptcollect.adapters.checks.samples import choose_witnesses
from ptcollect.adapters.optimizer_steps import list_parameters
from ptcollect.engine.call.metrics import can_watch_loop
from ptcollect.engine.distributed.gate import Progress
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.gradients import on_gradient
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals import count_autograd_nodes, graph_task, is_held_by_torch, tensor_version

_REGULAR = 2  # steps in a row in which an optimizer must have taken part to be waited for
_COMEBACKS = 2  # replacements after which an optimizer is assumed to alternate with the one that replaced it


@dataclass
class _Record:
    uncounted: int = 0
    """This optimizer's steps since the leader's last step."""
    took_part: bool = True
    """Whether it stepped in the leader's last step, before or after the leader."""
    streak: int = _REGULAR
    run: int = 0
    """This optimizer's steps since the preferred leader's last step."""
    usual_run: int = 1


class StepCounter:
    """Decides which optimizer steps advance a parameter pipeline, when a model may have several optimizers.

    `period` is the number of steps between the pipeline's synchronization rounds.
    """

    def __init__(self, optimizers: Sequence[Any], period: int) -> None:
        self._records = {optimizer: _Record() for optimizer in optimizers}
        self.leader = self._preferred = optimizers[-1]
        """The optimizer whose steps are counted, and the one that leads unless it is idle."""
        self._period = period
        self._given = WeakSet(optimizers)
        self._due = 0
        self._awaited: set[Any] = set()
        self._nodes: int | None = None  # autograd's count at the leader's last step
        self._replacements: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        self._vacant: dict[int, Any] = {}  # the parameters that a replacement has left without an optimizer

    @property
    def in_use(self) -> list[Any]:
        """The optimizers that were passed to `attach` or have stepped, and have not been replaced."""
        return list(self._records)

    def uses(self, optimizer: Any) -> bool:
        """Return whether `optimizer` is in use."""
        return optimizer in self._records

    def has_used(self, optimizer: Any) -> bool:
        """Return whether `optimizer` is in use or has been replaced."""
        return optimizer in self._records or optimizer in self._replacements

    def admit(self, optimizer: Any) -> None:
        """Start tracking `optimizer`, replacing the optimizers that share parameters with it."""
        ids = _list_ids(optimizer)
        overlapping = [each for each in self._records if each is not optimizer and not ids.isdisjoint(_list_ids(each))]
        if self.leader in overlapping:
            self.leader = optimizer
        if self._preferred in overlapping:
            self._preferred = optimizer
        replaced = overlapping if self._replacements.get(optimizer, 0) < _COMEBACKS else []
        records = [self._records.pop(each) for each in replaced]
        for each in replaced:
            self._replacements[each] = self._replacements.get(each, 0) + 1
            self._awaited.discard(each)
            self._vacant |= {id(param): param for param in list_parameters(each)}
        self._vacant = {key: param for key, param in self._vacant.items() if key not in ids}
        follows_leader = count_autograd_nodes() == self._nodes
        self._records.setdefault(optimizer, records[-1] if records else _Record(took_part=not follows_leader))

    def record_step(self, optimizer: Any) -> int:
        """Note a step of `optimizer`, and return how many steps the pipeline takes now."""
        record = self._records[optimizer]
        follows_leader = count_autograd_nodes() == self._nodes and not record.took_part  # with no forward pass between
        record.run += 1
        if optimizer is self._preferred:
            for each in self._records.values():
                each.usual_run, each.run = each.run or each.usual_run, 0
            if optimizer is not self.leader and follows_leader:  # its stand-in has counted this step
                self.leader, record.took_part = optimizer, True
                return self.flush()
            self.leader = optimizer
        if optimizer is self.leader:
            self._count(1)
        elif follows_leader:
            record.took_part = True
            self._awaited.discard(optimizer)
        else:
            self._awaited.clear()
            record.uncounted += 1
            if record.uncounted >= max(self._period, 2 * record.usual_run):
                self.leader = optimizer
                self._count(record.uncounted)
                self._awaited.clear()
        is_incomplete = self._awaited or any(param.grad is not None for param in self._vacant.values())
        return 0 if is_incomplete and self._due == 1 else self.flush()

    def _count(self, steps: int) -> None:
        self._due += steps
        self._nodes = count_autograd_nodes()
        self._awaited.clear()
        for optimizer, record in self._records.items():
            record.streak = min(record.streak + 1, _REGULAR) if record.took_part else 0
            record.took_part, record.uncounted = optimizer is self.leader or record.uncounted > 0, 0
            if record.streak == _REGULAR and not record.took_part and _has_gradients(optimizer):
                self._awaited.add(optimizer)

    def flush(self) -> int:
        """Return the number of pending pipeline steps and reset it, without waiting for more optimizers to step."""
        due, self._due = self._due, 0
        self._awaited.clear()
        if due:
            self._vacant = {}
        return due

    def describe(self, optimizer: Any) -> State:
        """Return the step-counting metadata of `optimizer` for a checkpoint."""
        roles = {"is_given": optimizer in self._given, "is_preferred": optimizer is self._preferred}
        due = {"due": self._due} if optimizer is self.leader else {}
        return {"in_use": True, "record": asdict(self._records[optimizer]), **roles, **due}

    def restore(self, saved: Sequence[tuple[Any, State]]) -> None:
        """Continue counting as in a checkpoint; `saved` pairs optimizers with what `describe` returned."""
        self.flush()
        self._nodes = None
        for optimizer, entry in saved:
            self.restore_optimizer(optimizer, entry)

    def restore_optimizer(self, optimizer: Any, entry: State) -> None:
        """Continue counting the steps of one optimizer as in a checkpoint."""
        if entry["in_use"]:
            if optimizer not in self._records:
                self.admit(optimizer)
            self._records[optimizer] = _Record(**entry.get("record", {}))
        if entry.get("is_preferred"):
            self._preferred = optimizer
        if "due" in entry:
            self.leader, self._due = optimizer, entry["due"]


def _list_ids(optimizer: Any) -> set[int]:
    return set(map(id, list_parameters(optimizer)))


def _has_gradients(optimizer: Any) -> bool:
    return any(param.grad is not None for param in list_parameters(optimizer))


# `PassCounter`: counts backward passes during local steps, and detects passes whose gradients were discarded.


_WITNESSES = 2  # parameters whose gradients are watched
_CANDIDATES = 8  # of which the smallest are taken, because their gradients are kept until the step


class PassCounter:
    """Counts backward passes through gradient hooks on a few parameters.

    It calls `on_drop` in a pass if the previous pass's gradients were cleared without an optimizer step.
    """

    def __init__(self, on_drop: weakref.WeakMethod[Callable[[], None]]) -> None:
        self._on_drop = on_drop
        self._hooks: list[Any] = []
        self._task, self._passes, self._has_dropped = -1, 0, False
        self._is_stepping = False
        self.dropped = 0
        """The passes since the last step whose gradients have been cleared."""
        self._unused: dict[Tensor, tuple[Tensor, int]] = {}
        """Each witness with a gradient that no step has used: that gradient, and its version."""

    def watch(self, params: Iterable[Tensor]) -> None:
        """Register gradient hooks on a few of `params`, replacing the previous hooks."""
        self.stop()
        hook = partial(_report_gradient, weakref.ref(self))
        witnesses = sorted(choose_witnesses(params, _CANDIDATES), key=Tensor.numel)[:_WITNESSES]
        self._hooks = [on_gradient(param, hook) for param in witnesses]

    def stop(self) -> None:
        """Remove the gradient hooks."""
        self._unused = {}
        while self._hooks:
            self._hooks.pop().remove()

    def restart(self) -> None:
        """Reset the counts of backward passes to zero."""
        self._passes, self._has_dropped = 0, False
        self.end_step()

    def begin_step(self) -> None:
        """Record the start of an optimizer step."""
        self._is_stepping = True

    def end_step(self) -> None:
        """Record the end of an optimizer step."""
        self._unused, self.dropped, self._is_stepping = {}, 0, False

    def read_progress(self) -> Progress:
        """Return the number of backward passes, and whether this rank seems to have skipped a step. Thread-safe."""
        # Reading ``param.grad`` here would crash if the loop's thread is just freeing it.
        is_cleared = [not is_held_by_torch(grad) for grad, _ in list(self._unused.values())]
        is_behind = all(is_cleared) if is_cleared else self._has_dropped
        return Progress(self._passes, is_behind and not self._is_stepping)

    def _note_gradient(self, param: Tensor) -> None:
        if (grad := param.grad) is None:  # an optimizer that steps during backward has cleared it
            return
        task, version = graph_task(), tensor_version(local(grad))
        if task != self._task:
            self._task, self._passes = task, self._passes + 1
            earlier = self._unused.get(param)
            was_cleared = earlier is not None and (earlier[0] is not grad or version > earlier[1] + 1)
            if was_cleared and can_watch_loop():
                self._has_dropped, self.dropped = True, self.dropped + 1
                if (on_drop := self._on_drop()) is not None:
                    on_drop()
        self._unused[param] = grad, version


@eager
def _report_gradient(reference: weakref.ref[PassCounter], param: Tensor) -> None:
    if (counter := reference()) is not None:
        counter._note_gradient(param)
