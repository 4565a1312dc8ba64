"""`ExportWatch`: notices a script that saves the first rank's model, and only then calls ``end_training``.

Every way to save a model takes its ``state_dict()``, so the watch counts those calls. A loop may also take one in each
step, as for an EMA, and a checkpoint to resume from rightly holds a rank's own weights. Neither is a final save.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from ptcollect.adapters.attachment import Attachment
from ptcollect.foundation.torch_internals.methods import wrap_method


class ExportWatch:
    """Counts the state dicts that the model of `handle` has given out since its last step, until it is removed."""

    def __init__(self, handle: Attachment) -> None:
        self._handle, self._step = handle, handle._steps
        self._counts = Counter[int]()
        """By the number of the module, because a script may save only a part of the model."""
        self._usual_counts = Counter[int]()
        """Those after the step before."""
        self._checkpoints = 0
        self._is_paused = False
        for number, module in enumerate(handle._arguments.model.modules()):
            if any(param.requires_grad for param in module.parameters(recurse=False)):
                handle.on_remove(wrap_method(module, "_save_to_state_dict", partial(self._count_export, number)))
                handle.on_remove(wrap_method(module, "_load_from_state_dict", partial(self._discount_load, number)))
        handle.on_remove(wrap_method(handle, "state_dict", self._count_checkpoint))

    @property
    def has_saved_replica(self) -> bool:
        """Whether the last save of the present weights has held this rank's, although the ranks' weights differ."""
        self._follow_steps()
        unusual = self._counts - self._usual_counts
        return self._handle._has_local_steps and max(unusual.values(), default=0) > self._checkpoints

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Count nothing within the block, which writes or reads a checkpoint."""
        was_paused, self._is_paused = self._is_paused, True
        try:
            yield
        finally:
            self._is_paused = was_paused

    def _count_export(self, number: int, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self._follow_steps()
        if self._handle._local_values is not None:  # the script has saved the average
            self._counts.clear()
        elif not self._is_paused:
            self._counts[number] += 1
        save(*args, **kwargs)

    def _discount_load(self, number: int, load: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Take back one count, because a loader such as safetensors' takes a state dict to compare the keys."""
        self._follow_steps()
        if not self._is_paused:
            self._counts -= Counter([number])
        load(*args, **kwargs)

    def _count_checkpoint(self, state_dict: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with self.pause():
            state = state_dict(*args, **kwargs)
        self._follow_steps()
        if not self._is_paused:
            self._checkpoints += 1
        return state

    def _follow_steps(self) -> None:
        step = self._handle._steps
        if step != self._step:
            self._usual_counts = self._counts if step == self._step + 1 else Counter()
            self._step, self._counts, self._checkpoints = step, Counter(), 0
