"""`Requeue`: moves the save in Lightning's handler of Slurm's signal to a point between two steps.

Python runs a handler between any two instructions, also within a round, and on each rank at another one.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from ptcollect.adapters.attachment import Attachment
from ptcollect.foundation.torch_internals.methods import wrap_method


def requeues(trainer: Any) -> bool:
    """Return whether Lightning's own handler, which saves and then requeues the job, gets Slurm's signal."""
    number = getattr(getattr(trainer.strategy, "cluster_environment", None), "requeue_signal", None)
    return number is not None and type(signal.getsignal(number)).__module__.endswith(".signal_connector")


class Requeue:
    """Counts the signals until `handle` is removed, and runs Lightning's handler on all ranks at the same step."""

    def __init__(self, handle: Attachment, trainer: Any) -> None:
        self._trainer, self._step = trainer, trainer.global_step
        self._received = self._handled = 0  # a rank may receive a signal after all have handled it
        self._number = trainer.strategy.cluster_environment.requeue_signal
        self._handler: Any = signal.signal(self._number, self._count_signal)
        handle.on_remove(self._restore_handler)
        # No hook is late enough for all callbacks to have seen the step, and yet before the next batch is fetched.
        handle.on_remove(wrap_method(trainer.fit_loop.epoch_loop, "advance", self._run_batch))
        handle.on_remove(wrap_method(trainer.fit_loop, "on_run_end", self._end_fit))

    def _count_signal(self, *_: object) -> None:
        self._received += 1

    def _restore_handler(self) -> None:
        if signal.getsignal(self._number) == self._count_signal:
            signal.signal(self._number, self._handler)

    def _run_batch(self, advance: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        before, self._step = self._step, self._trainer.global_step
        self._handle_signal(can_save=self._step != before)  # a checkpoint holds no accumulated gradients
        advance(*args, **kwargs)

    def _end_fit(self, end: Callable[[], None]) -> None:
        self._handle_signal(can_save=True)
        end()

    def _handle_signal(self, *, can_save: bool) -> None:
        device = self._trainer.strategy.root_device
        votes = torch.tensor([self._received > self._handled, can_save], dtype=torch.int32, device=device)
        if self._trainer.world_size > 1:
            dist.all_reduce(votes)  # the strategy's `reduce` would add a barrier
        if votes.all():
            self._handled += 1
            self._handler(self._number, None)
