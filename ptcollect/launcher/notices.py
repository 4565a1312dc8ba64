"""The lines that tell whether the pipeline runs in a launched job, and if not, why."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import torch.distributed as dist
from torch import Tensor

from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.engine.call.metrics import process_meter
from ptcollect.foundation.heap import find_instances
from ptcollect.launcher.startup.sitecustomize import mark_record, print_line

USES_PTCOLLECT = "the job uses ptcollect itself; set the pipeline there, as docs/jobs.md shows"
_WITHOUT_DDP = (
    "the job has taken an optimizer step, and DistributedDataParallel has not averaged any gradients so far; for a "
    "model without DDP, call attach as docs/training.md shows"
)
_OTHER_WRAPPERS = (  # the module, its class, and the reason
    ("deepspeed.runtime.engine", "DeepSpeedEngine", "the job uses DeepSpeed; see docs/jobs.md#deepspeed"),
    ("torch.distributed.fsdp", "FSDPModule", "the job uses FSDP2; call attach, or add the callback of docs/jobs.md"),
    ("torch.distributed.fsdp", "FullyShardedDataParallel", "the job uses FSDP1; see docs/jobs.md#zero-3-and-fsdp1"),
)


class JobNotices:
    """Prints what the pipeline `name` does in this process, and marks the command's `record`."""

    def __init__(self, name: str, record: str) -> None:
        self.name = name
        self.has_averaged = False
        """Whether a backward pass has reached a DDP module that the command has attached."""
        self.reasons: set[str] = set()
        """Those that `report_unused` has been given."""
        self._record = record

    def report_used(self, text: str, *, is_first_rank: bool) -> None:
        """Print `text`, which describes a module whose first backward pass has begun."""
        self.has_averaged = True
        mark_record(self._record)
        if is_first_rank:
            print_line(text)

    def report_unused(self, reason: str) -> None:
        """Say once that the pipeline does not run on some model, for `reason`."""
        if reason in self.reasons:
            return
        self.reasons.add(reason)
        mark_record(self._record)
        if not dist.is_initialized() or dist.get_rank() == 0:
            print_line(f"{self.name} is not used: {reason}")


def explain_first_step(params: Sequence[Tensor], notices: JobNotices) -> str | None:
    """Return why the pipeline misses gradients in a process whose first optimizer step has trained `params`."""
    layout = ModelLayout({str(index): param for index, param in enumerate(params)})
    has_own_calls = process_meter.traffic.bytes > 0 and not notices.has_averaged
    if layout.claims or has_own_calls:
        return USES_PTCOLLECT
    for module, class_name, reason in _OTHER_WRAPPERS:
        wrapper = getattr(sys.modules.get(module), class_name, None)  # importing them takes seconds
        if wrapper is not None and find_instances(wrapper):
            return reason
    if notices.has_averaged or notices.reasons:
        return None
    return _WITHOUT_DDP
