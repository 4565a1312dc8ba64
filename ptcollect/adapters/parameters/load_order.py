"""`RestoredReplica`: keeps what the handle has loaded when the same checkpoint's model or optimizer is loaded later.

Those hold one rank's values, and would replace this rank's own. But a loop may also load other weights after a resume,
or reset its optimizer. Checksums tell the two apart: each rank posts those of the replica that it has loaded, and a
later load leaves this rank's in place if some rank has saved each of its parameters. This lasts until the first step.

A load need not communicate, so the checksums go through the store. Each rank decides only about its own tensors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeAlias
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ptcollect.adapters.optimizer_settings import list_setting_keys
from ptcollect.adapters.optimizer_steps import list_parameters
from ptcollect.adapters.parameters.checkpoint import load_optimizer
from ptcollect.adapters.parameters.edits import Edits
from ptcollect.adapters.parameters.optimizer_state import iterate_state
from ptcollect.engine.distributed.board import Board
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.checksums import compute_ordered_checksum, has_checksum
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.modules import list_own_tensors
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals.methods import wrap_method
from ptcollect.foundation.torch_internals.optimizers import get_local_optimizer

Checksums: TypeAlias = dict[str, int]

# Only folders of torch.distributed.checkpoint from before 0.16 hold tensors of other ranks than the first, and all
# ranks read those together.
_SECONDS_FOR_OTHERS = 5.0

restored_replicas: WeakSet[RestoredReplica] = WeakSet()
"""Those that still watch their loads."""


class SavedChecksums:
    """The checksums of the replicas that the global `ranks` have loaded. A peer's are read when they are needed."""

    def __init__(self, own: Checksums, ranks: frozenset[int], board: Board | None) -> None:
        self.own, self._board = own, board
        self._peers: dict[int, Checksums] = {}
        self._first = min(ranks, default=0)
        self._others: list[int] = []
        if board is not None:
            board.post(dist.get_rank(), own)
            self._peers[dist.get_rank()] = own
            self._others = sorted(ranks - {self._first})
        self._patience = _SECONDS_FOR_OTHERS

    def read_first(self) -> Checksums:
        """Return the checksums of the first rank, once it has loaded its replica."""
        if self._board is not None and self._first not in self._peers:
            self._peers[self._first] = self._board.read(self._first) or {}
        return self._peers.get(self._first, {})

    def contain(self, name: str, checksum: int) -> bool:
        """Return whether some rank has saved the tensor `name` with this `checksum`."""
        return any(each.get(name) == checksum for each in self._iterate())

    def _iterate(self) -> Iterator[Checksums]:
        yield self.own
        yield self.read_first()
        for rank in self._others:
            if self._board is not None and rank not in self._peers:
                self._peers[rank] = self._board.read(rank, self._patience) or {}
                if not self._peers[rank]:  # the ranks load in turns, so the next ones have not come either
                    self._patience = 0.0
            yield self._peers[rank]


@dataclass
class _Load:
    """One call of ``load_state_dict``, which visits the modules one by one."""

    missing_keys: object = None
    """The list that torch passes to each of these modules, and so identifies the call."""
    has_other_weights: bool = False
    skipped: list[tuple[Tensor, Tensor]] = field(default_factory=list)
    """Each tensor that has been left as the handle restored it, and the value that the call has for it."""


class RestoredReplica:
    """Watches the loads into `model` and its optimizers, after the handle has loaded this rank's replica.

    Args:
        owner: names the handle in errors.
        model: the attached module.
        tensors: its parameters and buffers, by name.
        saved: this rank's weights in the checkpoint.
        restored: the values that the handle has given them, which differ at another world size.
        pairs: each optimizer, and the entry that it has got.
        share: exchanges this rank's checksums with the other ranks.
        edits: is told which writes are undone, and which are made late.
    """

    def __init__(
        self,
        owner: str,
        model: nn.Module,
        tensors: Leaves,
        saved: Leaves,
        restored: Leaves,
        pairs: Sequence[tuple[Any, State]],
        share: Callable[[Checksums], SavedChecksums],
        edits: Edits,
    ) -> None:
        self._owner, self._edits = owner, edits
        self._tensors = {name: tensors[name] for name in saved if has_checksum(tensors[name])}
        self._restored = {name: _separate_value(restored[name], tensor) for name, tensor in self._tensors.items()}
        self._load = _Load()
        self._names = {id(tensor): name for name, tensor in self._tensors.items()}
        self._was_exposed = False
        """Whether the model has given out a state dict, through which its tensors can be written without a load."""
        checksums = _compute_checksums({name: saved[name] for name in self._tensors})
        self._undo = ExitStack()
        for index, (optimizer, entry) in enumerate(pairs):
            checksums |= _compute_checksums(_name_moments(optimizer, index))
            if hasattr(optimizer, "load_state_dict"):
                load = partial(self._load_optimizer, optimizer, index, entry)
                self._undo.callback(wrap_method(optimizer, "load_state_dict", load))
        self._saved = share(checksums)
        for module in model.modules():
            if any(id(tensor) in self._names for tensor in list_own_tensors(module).values()):
                self._undo.callback(wrap_method(module, "_load_from_state_dict", partial(self._load_module, module)))
                self._undo.callback(wrap_method(module, "_save_to_state_dict", self._note_exposure))
        restored_replicas.add(self)

    def release(self, tensors: Iterable[Tensor]) -> None:
        """Stop if `tensors`, which the loop is about to write on purpose, include one of the model's."""
        storages = set(map(_get_storage, self._tensors.values()))  # a state dict holds aliases
        if not storages.isdisjoint(map(_get_storage, filter(has_checksum, tensors))):
            self.stop()

    def stop(self) -> None:
        """Let later loads write whatever they hold."""
        self._undo.close()
        self._was_exposed = False
        restored_replicas.discard(self)

    def _load_module(
        self,
        module: nn.Module,
        load: Callable[..., None],
        state_dict: Any,
        prefix: str,
        local_metadata: Any,
        strict: bool,
        missing_keys: list[str],
        *args: Any,
        **kwargs: Any,
    ) -> None:
        if missing_keys is not self._load.missing_keys:
            self._load = _Load(missing_keys)
        for key, tensor in list_own_tensors(module).items():
            name, value = self._names.get(id(tensor)), state_dict.get(prefix + key)
            if name is None or not has_checksum(value) or local(value).shape != local(tensor).shape:
                continue
            if self._load.has_other_weights:
                break
            if self._saved.contain(name, compute_ordered_checksum(value)):
                self._load.skipped.append((tensor, _separate_value(value, tensor)))
                # torch.distributed.checkpoint has already written into the tensor. The dict is torch's own copy.
                local(tensor).detach().copy_(self._restored[name])
                state_dict[prefix + key] = tensor
                self._edits.forget_writes(tensor)
            elif isinstance(tensor, nn.Parameter):  # a forward pass between the two saves can change a buffer
                self._write_skipped()
        load(state_dict, prefix, local_metadata, strict, missing_keys, *args, **kwargs)

    def _write_skipped(self) -> None:
        """Complete a load of other weights, some of which equal a rank's, as those of an idle expert do."""
        skipped, self._load.skipped = self._load.skipped, []
        self._load.has_other_weights = True
        for tensor, value in skipped:
            own = local(tensor).detach()
            if not torch.equal(own, value.to(own)):
                own.copy_(value)
                self._edits.note_edits([tensor])

    def _load_optimizer(
        self, optimizer: Any, index: int, entry: State, load: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        result = load(*args, **kwargs)
        checksums = _compute_checksums(_name_moments(optimizer, index))
        # A state that no step has written says nothing, because `get_state_dict` creates zeros for it.
        changed = {name: x for name, x in checksums.items() if x != self._saved.own.get(name, 0)}
        if not changed or not all(self._saved.contain(name, x) for name, x in changed.items()):
            return result
        # The loop may have edited a setting, such as the learning rate. Other values of a group are this rank's state.
        keys = list_setting_keys(optimizer)
        settings = [{key: group[key] for key in keys & group.keys()} for group in optimizer.param_groups]
        load_optimizer(optimizer, entry)
        for group, values in zip(optimizer.param_groups, settings, strict=True):
            group.update(values)
        return result

    def _note_exposure(self, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self._was_exposed = True
        save(*args, **kwargs)

    def refuse_overwritten(self) -> None:
        """Raise if the first rank's weights have been written into a state dict of the model, and not loaded.

        The forward pass has used them by now, so it is too late to put this rank's own back.
        """
        if not self._was_exposed:
            return
        params = {name: x for name, x in self._tensors.items() if isinstance(x, nn.Parameter)}
        checksums = _compute_checksums(params)
        if checksums.items() <= self._saved.own.items():
            return
        is_restored = checksums == _compute_checksums({name: self._restored[name] for name in params})
        if not is_restored and checksums.items() <= self._saved.read_first().items():
            raise PipelineError(
                f"{self._owner}: the first rank's weights were read into model.state_dict() after the handle had "
                "restored this rank's own; load the handle last, or pass that state dict to model.load_state_dict()"
            )


def _get_storage(tensor: Tensor) -> torch.UntypedStorage:
    """Return the storage of this rank's part of `tensor`. Its address would not serve, as a lazy device has none."""
    return local(tensor).untyped_storage()


def _separate_value(value: Tensor, tensor: Tensor) -> Tensor:
    """Return this rank's part of `value`, copied if writing into `tensor` could change it."""
    value = local(value).detach()
    return value.to("cpu", copy=True) if _get_storage(value) is _get_storage(tensor) else value


def _name_moments(optimizer: Any, index: int) -> Leaves:
    local_optimizer = get_local_optimizer(optimizer)
    numbers = {id(param): number for number, param in enumerate(list_parameters(local_optimizer))}
    moments = {}
    for param, key, value in iterate_state(local_optimizer):
        if id(param) in numbers and has_checksum(value):
            moments[f"optimizer {index} {numbers[id(param)]} {key}"] = value
    return moments


def _compute_checksums(tensors: Mapping[str, Tensor]) -> Checksums:
    return {name: compute_ordered_checksum(tensor) for name, tensor in tensors.items()}
