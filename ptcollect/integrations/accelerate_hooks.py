"""Hooks the handles of `attach` into an Accelerator's saving, loading, logging and ``end_training``.

After ``free_memory``, the hooks serve a handle only as long as the program keeps its model. That can differ by rank,
which matters only under local steps, where ``save_model`` and ``end_training`` communicate. Such a handle is therefore
held until another takes its place, and from then on the ranks agree on whether all of them still have it.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from ptcollect.adapters.attachment import Attachment
from ptcollect.foundation.torch_internals.methods import wrap_method
from ptcollect.integrations.binding import MetricsLog
from ptcollect.integrations.parts import resume, save_part


class _Entry:
    """One handle, and the `name` of its metrics and of its folder in a checkpoint."""

    def __init__(self, handle: Attachment, name: str) -> None:
        self.find_handle, self.name = weakref.ref(handle), name
        self.metrics = MetricsLog(weakref.proxy(handle), handle._steps, name)
        self.has_local_steps = handle._level == "weights"
        self.held: Attachment | None = handle
        self.is_released = False
        """Whether ``free_memory`` has been called since it was attached."""
        self.is_replaced = False
        """Whether a later handle has its name, because accelerate numbers its models anew after ``free_memory``."""


class AcceleratorHooks:
    """The hooks of one Accelerator. They are removed with the last handle."""

    def __init__(self, accelerator: Any) -> None:
        self._accelerator, self._checkpoint = accelerator, ""
        self._entries: list[_Entry] = []
        undo = self._undo = ExitStack()
        undo.callback(accelerator.register_save_state_pre_hook(self._save).remove)
        undo.callback(accelerator.register_load_state_pre_hook(self._note_checkpoint).remove)
        # accelerate has no hooks at these points.
        undo.callback(wrap_method(accelerator, "load_state", self._load_state))
        undo.callback(wrap_method(accelerator, "log", self._log))
        undo.callback(wrap_method(accelerator, "save_model", self._save_average))
        undo.callback(wrap_method(accelerator, "end_training", self._finish_first))
        undo.callback(wrap_method(accelerator, "free_memory", self._free_memory))

    def __getstate__(self) -> dict[str, Any]:
        """Make the hooks in a copy or a pickle of the Accelerator inactive."""
        return {"_accelerator": None, "_entries": []}

    def release_name(self, name: str) -> None:
        """Stop holding the handle of a finished trial, whose `name` the next one is about to take."""
        for entry in self._entries:
            if entry.is_released and entry.name == name:
                entry.is_replaced, entry.held = True, None

    def add_handle(self, handle: Attachment, name: str) -> None:
        """Serve `handle` until it is removed, or freed after ``free_memory``."""
        entry = _Entry(handle, name)
        self._entries.append(entry)
        handle.on_remove(partial(self._drop_entries, [entry]))

    def _drop_entries(self, dropped: list[_Entry]) -> None:
        self._entries = [entry for entry in self._entries if entry not in dropped]
        if not self._entries:
            self._undo.close()

    def _list_handles(self) -> Iterator[tuple[_Entry, Attachment]]:
        for entry in self._entries:
            if (handle := entry.find_handle()) is not None:
                yield entry, handle

    def _list_checkpointed(self) -> list[tuple[_Entry, Attachment]]:
        """Return the handles whose state belongs in a checkpoint."""
        if any(entry.held is None and not entry.is_replaced and entry.find_handle() for entry in self._entries):
            gc.collect()  # otherwise the time of each rank's own collections would decide whether it takes part
        return [(entry, handle) for entry, handle in self._list_handles() if not entry.is_replaced]

    def _list_common_handles(self) -> list[Attachment]:
        """Return the handles that may average their model, the latest first; none without a process group."""
        if not dist.is_initialized():
            return []
        handles = dict(self._list_handles())
        if uncertain := [entry for entry in self._entries if entry.is_replaced and entry.has_local_steps]:
            lacks = torch.tensor([float(entry not in handles) for entry in uncertain], device=self._accelerator.device)
            dist.all_reduce(lacks)
            self._drop_entries([entry for entry, count in zip(uncertain, lacks.tolist(), strict=True) if count])
        return [handles[entry] for entry in reversed(self._entries) if entry in handles]

    def _free_memory(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = method(*args, **kwargs)  # it collects garbage before it drops the models
        for entry in self._entries:
            entry.is_released = True
            if not entry.has_local_steps:
                entry.held = None
        gc.collect()
        # An entry with local steps stays until the ranks have agreed, so that all of them have the same ones.
        self._drop_entries([entry for entry in self._entries if not (entry.has_local_steps or entry.find_handle())])
        return result

    def _save(self, models: object, weights: object, folder: str) -> None:
        for entry, handle in self._list_checkpointed():
            save_part(handle, Path(folder, entry.name))

    def _note_checkpoint(self, models: object, folder: str) -> None:
        self._checkpoint = folder

    def _load_state(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        method(*args, **kwargs)  # gives every rank the weights of the first
        for entry, handle in self._list_checkpointed():
            handle.reset()
            resume(handle, self._checkpoint, entry.name)
            entry.metrics = MetricsLog(weakref.proxy(handle), handle._steps, entry.name)

    def _log(self, method: Callable[..., Any], values: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        metrics: dict[str, float] = {}
        for entry, handle in self._list_handles():
            metrics |= entry.metrics.read(handle._steps)
        method({**metrics, **values}, *args, **kwargs)

    def _save_average(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as stack:
            for handle in self._list_common_handles():
                stack.enter_context(handle.evaluating())
            return method(*args, **kwargs)

    def _finish_first(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        for handle in self._list_common_handles():  # end_training destroys the group
            handle.finish()
        method(*args, **kwargs)


def find_hooks(accelerator: Any) -> AcceleratorHooks | None:
    """Return the hooks that are active on `accelerator`, if a handle is attached through it."""
    owners = (getattr(hook, "__self__", None) for hook in accelerator._save_model_state_pre_hook.values())
    hooks = (owner for owner in owners if isinstance(owner, AcceleratorHooks))
    return next((each for each in hooks if each._accelerator is accelerator), None)
