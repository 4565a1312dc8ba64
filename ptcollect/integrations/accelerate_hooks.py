"""Hooks the handles of `attach` into an Accelerator's saving, loading, logging and ``end_training``.

After ``free_memory``, the hooks serve a handle only as long as the program keeps its model. That can differ by rank,
so it must not decide who enters a collective. A handle that averages its model is therefore held until it is removed.
Those with state also communicate in ``load_state``, where the ranks first agree on the handles that all still have.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist

from ptcollect.adapters.attachment import Attachment
from ptcollect.adapters.checkpoint import PerRank
from ptcollect.errors import PipelineError
from ptcollect.foundation.torch_internals.methods import wrap_method
from ptcollect.integrations.accelerate_exports import ExportWatch
from ptcollect.integrations.accelerate_saves import AcceleratorSaves, name_run, read_records
from ptcollect.integrations.binding import MetricsLog
from ptcollect.integrations.loaded_weights import record_loads
from ptcollect.integrations.part_files import SaveRecord
from ptcollect.integrations.parts import gather_objects
from ptcollect.integrations.resuming import has_state, refuse_saved_state, resume
from ptcollect.stages.inputs import runs_on_weights


class _Entry:
    """One handle, and the `name` of its metrics and of its folder in a checkpoint.

    `trial` counts the calls of ``free_memory`` before it, after each of which accelerate numbers its models anew.
    """

    def __init__(self, handle: Attachment, name: str, trial: int) -> None:
        self.find_handle, self.name, self.trial = weakref.ref(handle), name, trial
        self.has_state = has_state(handle.pipeline)
        self.run = name_run(handle) if self.has_state else ""
        self.metrics = MetricsLog(weakref.proxy(handle), handle._steps, name)
        self.held: Attachment | None = handle
        """None once ``free_memory`` has released it."""
        self.remove_save_hook: Callable[[], None] = lambda: None
        self.exports: ExportWatch | None = None


class AcceleratorHooks:
    """The hooks of one Accelerator. They are removed with the last handle."""

    def __init__(self, accelerator: Any) -> None:
        self._accelerator, self._checkpoint = accelerator, ""
        self._entries: dict[int, _Entry] = {}  # by a number that is the same on all ranks, the oldest first
        self._count = self._trial = 0
        self._saves = AcceleratorSaves(accelerator)
        undo = self._undo = ExitStack()
        undo.callback(self._saves.clear)
        undo.callback(accelerator.register_load_state_pre_hook(self._note_checkpoint).remove)
        # accelerate has no hooks at these points.
        undo.callback(wrap_method(accelerator, "load_state", self._load_state))
        undo.callback(wrap_method(accelerator, "save_state", self._run_unwatched))
        undo.callback(wrap_method(accelerator, "log", self._log))
        undo.callback(wrap_method(accelerator, "save_model", self._save_average))
        undo.callback(wrap_method(accelerator, "end_training", self._finish_first))
        undo.callback(wrap_method(accelerator, "free_memory", self._free_memory))

    def __getstate__(self) -> dict[str, Any]:
        """Make the hooks in a copy or a pickle of the Accelerator inactive."""
        return {"_accelerator": None, "_entries": {}}

    def add_handle(self, handle: Attachment, name: str) -> None:
        """Serve `handle` until it is removed, or freed after ``free_memory``."""
        number, self._count = self._count, self._count + 1
        entry = self._entries[number] = _Entry(handle, name, self._trial)
        # A hook of its own keeps its place among the user's hooks.
        entry.remove_save_hook = self._accelerator.register_save_state_pre_hook(partial(self._save, number)).remove
        if runs_on_weights(handle.pipeline) and handle._sends_in_finish and self._accelerator.is_main_process:
            entry.exports = ExportWatch(handle)
        handle.on_remove(partial(self._drop_entry, number))

    def _drop_entry(self, number: int) -> None:
        if number in self._entries:
            self._entries.pop(number).remove_save_hook()
        if not self._entries:
            self._undo.close()

    def _list_handles(self) -> dict[int, Attachment]:
        handles = {number: entry.find_handle() for number, entry in self._entries.items()}
        return {number: handle for number, handle in handles.items() if handle is not None}

    def _name_folders(self, handles: dict[int, Attachment]) -> dict[int, str]:
        """Return the folders of the handles that a checkpoint holds: those in the latest trial of each model's name.

        The latest handle with state, or else the latest, has that name. Further ones with state have a suffix.
        """
        folders: dict[int, str] = {}
        for name in {self._entries[number].name for number in handles}:
            entries = {number: self._entries[number] for number in handles if self._entries[number].name == name}
            *others, owner = sorted(entries, key=lambda number: (entries[number].trial, entries[number].has_state))
            others = [x for x in others if entries[x].has_state and entries[x].trial == entries[owner].trial]
            others = [x for x in others if not self._is_registered(handles[x])]
            folders |= {owner: name} | {number: f"{name}-{index}" for index, number in enumerate(others, 1)}
        return dict(sorted(folders.items()))

    def _is_registered(self, handle: Attachment) -> bool:
        return any(handle is (x._handle if isinstance(x, PerRank) else x) for x in self._accelerator._custom_objects)

    def _collect_released(self) -> None:
        if any(entry.held is None and entry.find_handle() for entry in self._entries.values()):
            gc.collect()

    def _free_memory(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = method(*args, **kwargs)  # it collects garbage before it drops the models
        self._trial += 1
        for entry in self._entries.values():
            if entry.held is not None and not entry.held._sends_in_finish:
                entry.held = None
        self._collect_released()
        for entry in self._entries.values():
            if entry.find_handle() is None:  # the entry itself stays, so that the ranks still agree in `load_state`
                entry.remove_save_hook()
        return result

    def _save(self, number: int, models: object, weights: object, checkpoint: str) -> None:
        handles = self._list_handles()
        folders = self._name_folders(handles)
        if number not in folders:
            return
        if number == min(folders):
            self._saves.clear()
        if self._entries[number].has_state or _writes_weights(self._accelerator):
            self._saves.add_handle(handles[number], Path(checkpoint, folders[number]), self._entries[number].run)

    def _note_checkpoint(self, models: object, folder: str) -> None:
        self._checkpoint = folder

    def _run_unwatched(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as stack:
            for entry in self._entries.values():
                if entry.exports is not None:
                    stack.enter_context(entry.exports.pause())
            return method(*args, **kwargs)

    def _load_recorded(self, load: Callable[[], None]) -> dict[int, set[str]]:
        """Call `load`, and return the names of the tensors that it has written into the model of each handle."""
        stored: dict[int, set[str]] = {number: set() for number in self._entries}
        with ExitStack() as stack:
            for number, handle in self._list_handles().items():
                if runs_on_weights(handle.pipeline):
                    stack.enter_context(record_loads(handle._arguments.model, stored[number]))
            self._run_unwatched(load)
        return stored

    def _load_state(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        stored = self._load_recorded(partial(method, *args, **kwargs))  # gives every rank the weights of the first
        self._collect_released()  # a finished trial would try to load another model's state
        handles = self._list_handles()
        records = read_records(self._checkpoint)
        if any(entry.has_state for entry in self._entries.values()):  # otherwise, one rank may load alone
            common = set.intersection(*gather_objects(set(handles)))
            handles = {number: handle for number, handle in handles.items() if number in common}
            records = next((each for each in gather_objects(records) if each is not None), None)
        for number, name in self._name_folders(handles).items():
            handle, entry = handles[number], self._entries[number]
            is_left_out = name != entry.name and name not in (records or ())  # the user may have loaded it
            if not is_left_out and not self._is_loaded_by_accelerate(handle, entry):
                handle.reset()
                load = partial(resume, stored=stored[number]) if entry.has_state else refuse_saved_state
                load(handle, Path(self._checkpoint, name), None if records is None else records.get(name, SaveRecord()))
            entry.metrics = MetricsLog(weakref.proxy(handle), handle._steps, entry.name)

    def _is_loaded_by_accelerate(self, handle: Attachment, entry: _Entry) -> bool:
        """Return whether only accelerate's own files hold the state, as in 0.12 beside a later, stateless handle."""
        if not entry.has_state or not self._is_registered(handle):
            return False
        return not any(gather_objects(Path(self._checkpoint, entry.name).exists()))

    def _log(self, method: Callable[..., Any], values: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        metrics: dict[str, float] = {}
        for number, handle in self._list_handles().items():
            metrics |= self._entries[number].metrics.read(handle._steps)
        method({**metrics, **values}, *args, **kwargs)

    def _save_average(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as stack:
            for handle in reversed(self._list_handles().values()) if dist.is_initialized() else ():
                stack.enter_context(handle.evaluating())
            return method(*args, **kwargs)

    def _finish_first(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        handles = self._list_handles() if dist.is_initialized() else {}
        watches = [self._entries[number].exports for number in handles]
        has_saved_replica = any(watch is not None and watch.has_saved_replica for watch in watches)
        for handle in reversed(handles.values()):
            handle.finish()
        method(*args, **kwargs)  # it destroys the group
        if has_saved_replica:  # only now, so that no rank waits for this one, and the trackers have ended
            raise PipelineError(
                "accelerator.end_training(): the model's state dict was taken after local steps that the ranks had not "
                "averaged, so a file that was saved from it holds one rank's model. Call handle.finish() on all ranks "
                "before the final save, or save with accelerator.save_model(), which averages the ranks' models"
            )


def _writes_weights(accelerator: Any) -> bool:
    on_each_node = accelerator.project_configuration.save_on_each_node
    return bool(accelerator.is_local_main_process if on_each_node else accelerator.is_main_process)


def install_hooks(accelerator: Any) -> AcceleratorHooks:
    """Return the hooks that are active on `accelerator`, which are installed if it has none."""
    for hook in accelerator._load_model_state_pre_hook.values():
        owner = getattr(hook, "__self__", None)
        if isinstance(owner, AcceleratorHooks) and owner._accelerator is accelerator:
            return owner
    return AcceleratorHooks(accelerator)
