"""`attach` on DistributedDataParallel: the pipeline is its communication hook."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from ptcollect.adapters.attachment import AttachArguments, Attachment
from ptcollect.adapters.ddp.binding import find_managed
from ptcollect.adapters.ddp.control import replace_all_reduce
from ptcollect.adapters.ddp.hook import DDPHook, build_hook
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.model.ranks import find_peers, ranks_of
from ptcollect.adapters.sample_weights import WeightedPasses
from ptcollect.foundation.torch_internals.models import find_replicate_ddps, is_replicate_ddp, pause_replicate_ddps


def find_whole_ddp(arguments: AttachArguments, layout: ModelLayout) -> DistributedDataParallel | None:
    """Return the model's DDP module if its communication hook can synchronize all parameters, or else None."""
    inside = (each for each in arguments.model.modules() if isinstance(each, DistributedDataParallel))
    ddp = next(chain(inside, find_replicate_ddps(arguments.model)), None)
    ids = {*map(id, layout.parameters.values())} - layout.excluded_by_replicate
    if ddp is None or not ids <= {*map(id, ddp.parameters())}:
        return None
    group = arguments.group
    is_within = group is None or ranks_of(ddp.process_group) <= find_peers(arguments.pipeline, group)
    return ddp if is_within else None


class DDPAttachment(Attachment):
    """The adapter that runs a gradient pipeline as DDP's communication hook; see `find_whole_ddp`."""

    def _install(self, layout: ModelLayout, undo: ExitStack) -> DDPHook:
        ddp: Any = find_whole_ddp(self._arguments, layout)
        module = self._arguments.model if is_replicate_ddp(ddp) else ddp
        passes = None if self._arguments.weight is None else WeightedPasses(self._arguments.weight)
        options = self._arguments.run_options | {"weight": None if passes is None else passes.read_weight}
        hook = build_hook(_AttachedHook, self._arguments.pipeline, module, ddp, options)
        undo.callback(hook.remove)
        undo.callback(replace_all_reduce(ddp, hook))
        self._joinable, self._claim.ranks, self._claim.parameters = ddp, hook.peers, find_managed(module)
        if passes is not None:
            passes.watch(self._claim.parameters, hook.peers, lambda: ddp.require_forward_param_sync, undo)
        return hook

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        with self._joinable.no_sync(), pause_replicate_ddps(self._arguments.model):
            yield


class _AttachedHook(DDPHook):
    def __reduce__(self) -> tuple[Callable[[], None], tuple[()]]:
        return type(None), ()  # the copy of a DDP module is not attached, and needs no residuals
