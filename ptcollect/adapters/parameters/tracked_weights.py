"""`TrackedWeights`: which of a model's tensors the ranks share, which were trained, and which may differ."""

from __future__ import annotations

import zlib

import torch
from torch import Tensor

from ptcollect.adapters.attachment import AttachArguments
from ptcollect.adapters.handle import Handle
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.model.ranks import connect_ranks
from ptcollect.adapters.model.replicas import align_replicas, find_differences
from ptcollect.engine.call.control import Control
from ptcollect.engine.distributed.control import gather_counts
from ptcollect.engine.distributed.engine import connect_background, send_control
from ptcollect.foundation.leaves.buffers import (
    drop_buffers_of,
    find_copied,
    select_buffers,
    select_final_buffers,
    select_persistent_buffers,
    select_replicated_buffers,
)
from ptcollect.foundation.leaves.checksums import compute_checksum
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.dtypes import has_fractions
from ptcollect.foundation.leaves.modules import parameters_of
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals.models import collect_parameter_ids
from ptcollect.transforms.parameters.buffers import select_round_buffers
from ptcollect.transforms.parameters.local_steps import count_steps_to_sync


class TrackedWeights(Handle):
    """The part of a parameter pipeline's handle that classifies the model's tensors. It never reads the state."""

    def __init__(self, arguments: AttachArguments, layout: ModelLayout) -> None:
        super().__init__(arguments.pipeline, {"group": arguments.group, "check": arguments.check})
        self._arguments = arguments
        self.params = layout.plain_parameters
        is_on_host = arguments.offload or self.pipeline.prefetches
        devices = [torch.device("cpu")] if is_on_host else [param.device for param in self.params.values()]
        connect_ranks(self.pipeline, arguments.group, devices)
        if periods := list(arguments.optimizer_state.values()):  # in a round, a mismatch would look like unequal steps
            send_control(Control(f"attach(optimizer_state=...) with the periods {periods}"), {"group": arguments.group})
        self.deferred: Leaves = {}
        """New parameters that may differ between ranks, until their first step."""
        self._added_frozen: dict[int, Tensor] = {}
        """Frozen parameters that were added after `attach`, perhaps on this rank alone, by id. Rounds omit them."""
        self._unaligned: set[int] = set()
        """The ids of those of them that each rank still holds as it has created them."""
        self._rank_local = self._find_rank_local(layout)
        self.last_trained: dict[str, int] = {}
        """The last step in which each parameter required a gradient."""
        self._checksums: dict[str, Tensor] = {}
        """Checksums of the parameters that have never been trained; one without a checksum counts as changed."""
        tensors = self._drop_rank_local(self.params) | select_replicated_buffers(arguments.model)
        align_replicas(self.pipeline, tensors, arguments.group, arguments.replicas)
        if self.pipeline.prefetches:
            connect_background(arguments.group)

    def _find_rank_local(self, layout: ModelLayout) -> set[int]:
        """Return the ids of the parameters that DDP or FSDP2 ignores and that the pipeline's ranks do not replicate."""
        group = self._options["group"]
        names = layout.find_rank_local(self.pipeline, group)
        # Any other ignored parameter is rank-local if its values differ between the ranks.
        others = {name: self.params[name] for name in layout.ignored & (self.params.keys() - names)}
        differing = find_differences("attach", self.pipeline, others, group) if others else {}
        return {id(layout.parameters[name]) for name in (*names, *differing)}

    def _drop_rank_local(self, params: Leaves) -> Leaves:
        own = self._rank_local | self._added_frozen.keys()
        return {name: param for name, param in params.items() if id(param) not in own}

    def select_shared_buffers(self) -> Leaves:
        """Return the buffers that `finish` makes equal."""
        model = self._arguments.model
        return drop_buffers_of(model, self._added_frozen, select_final_buffers(model, self._arguments.buffers))

    def find_copied(self, tensors: Leaves) -> frozenset[str]:
        """Return the names of those `tensors` that are buffers which get one rank's values instead of a mean."""
        return find_copied(self._arguments.model, tensors, self._arguments.buffers)

    def select_added_frozen(self, buffers: Leaves) -> Leaves:
        """Return the frozen parameters that were added after `attach`, and those `buffers` that came with them."""
        others = drop_buffers_of(self._arguments.model, self._added_frozen, buffers)
        params = {name: param for name, param in self.params.items() if id(param) in self._added_frozen}
        return params | {name: each for name, each in buffers.items() if name not in others}

    def select_unaligned(self) -> Leaves:
        """Return the frozen parameters that were added and not aligned, also those that are not tracked yet."""
        known = set(map(id, self.params.values())) - self._unaligned
        if collect_parameter_ids(self._arguments.model) <= known:  # several times faster than naming them
            return {}
        params = parameters_of(self._arguments.model)
        return {name: param for name, param in params.items() if id(param) not in known and not param.requires_grad}

    def align_added(self, params: Leaves) -> None:
        """Align the added frozen `params`, as `attach` does. All ranks must call this with the same names."""
        added = {name: param for name, param in params.items() if id(param) in self._unaligned}
        align_replicas(self.pipeline, added, self._options["group"], self._arguments.replicas)
        self._checksums |= compute_frozen_checksums(added)
        self._unaligned -= set(map(id, added.values()))

    def align_unchanged(self, caller: str) -> None:
        """Align the added frozen parameters that all ranks have, and that the loop has not changed."""
        added = self.select_unaligned()
        changed = self._select_changed_frozen() if added else {}
        unchanged = {name: param for name, param in added.items() if name not in changed}
        if self._is_on_all_ranks(caller, unchanged) and unchanged:
            self.align_added(unchanged)

    def _is_on_all_ranks(self, caller: str, tensors: Leaves) -> bool:
        digests = gather_counts(caller, [zlib.crc32(repr(sorted(tensors)).encode())], self._options["group"])
        return len(set(digests)) == 1

    def _select_ever_trained(self) -> Leaves:
        return {name: param for name, param in self.params.items() if param.requires_grad or name in self.last_trained}

    def select_shared(self) -> Leaves:
        """Return the parameters that the ranks share and that are or were trained."""
        return self._drop_rank_local(self._select_ever_trained())

    _like = property(select_shared)

    @property
    def has_started(self) -> bool:
        """Whether an optimizer has updated the weights, which may differ between ranks from then on."""
        return bool(self.steps or self.last_trained)

    def has_finite_weights(self) -> bool:
        """Return whether this rank's part of the trained parameters holds no NaN or Inf."""
        return all(bool(local(param).isfinite().all()) for param in self.select_shared().values())

    def select_for_round(self) -> Leaves:
        """Return the parameters for the next round: trainable ones, and frozen ones with an unaveraged update.

        Other frozen parameters are left out, because the outer momentum would keep moving them.
        """
        synchronized = self.steps - count_steps_to_sync(self.pipeline)
        unaveraged = {name for name, step in self.last_trained.items() if step > synchronized}
        params = self._drop_rank_local(self.params)
        return {name: param for name, param in params.items() if param.requires_grad or name in unaveraged}

    def _select_round_buffers(self) -> Leaves:
        model = self._arguments.model
        buffers = select_round_buffers(self.pipeline, model, self._arguments.buffers)
        return drop_buffers_of(model, self._added_frozen, buffers)

    def select_own(self) -> Leaves:
        """Return the parameters and buffers that may differ between ranks, which a checkpoint must save per rank."""
        tensors = self._select_ever_trained() | self._select_changed_frozen() | self.deferred
        return tensors | select_persistent_buffers(self._arguments.model)

    def select_averaged(self) -> Leaves:
        """Return the shared parameters and the buffers that `finish` may average."""
        params = {name: p for name, p in self._drop_rank_local(self.params).items() if has_fractions(p)}
        return params | self.select_shared_buffers()

    def find_diverged(self, caller: str) -> Leaves:
        """Return the shared tensors that training has made differ between ranks; all ranks must call it."""
        tensors = self.select_averaged() | self._find_added_on_all_ranks(caller)
        changed = self._select_changed_frozen()
        never_trained = self.params.keys() - self._select_ever_trained().keys()
        no_change = torch.zeros((), dtype=torch.int64, device="cpu")  # a change has an odd mark, also one to all zeros
        # A frozen parameter, such as that of an EMA teacher, takes part only if some rank has changed it.
        marks = {}
        for name in tensors.keys() & never_trained:
            if name in changed:
                marks[name] = 2 * compute_checksum(tensors[name]).cpu() + 1
            else:
                marks[name] = no_change
        differing = find_differences(caller, self.pipeline, tensors | marks, self._options["group"])
        return {name: tensors[name] for name in differing}

    def _find_added_on_all_ranks(self, caller: str) -> Leaves:
        """Return the tensors of the added frozen modules, such as an EMA teacher, if all ranks have the same ones."""
        added = self.select_added_frozen(select_buffers(self._arguments.model, self._arguments.buffers))
        added = {name: each for name, each in added.items() if has_fractions(each)}
        return added if self._is_on_all_ranks(caller, added) else {}

    def _select_changed_frozen(self) -> Leaves:
        if not self.has_started:
            return {}
        frozen = {name: p for name, p in self.params.items() if not p.requires_grad and name not in self.last_trained}
        sums = compute_frozen_checksums(frozen)
        unchanged = {name for name in sums.keys() & self._checksums if int(sums[name]) == int(self._checksums[name])}
        return {name: frozen[name] for name in sums if name not in unchanged}


def compute_frozen_checksums(params: Leaves) -> dict[str, Tensor]:
    """Return the checksums of those of `params` that are frozen and hold floating-point values."""
    frozen = {name: p for name, p in params.items() if not p.requires_grad and p.is_floating_point() and not p.is_meta}
    return {name: compute_checksum(param) for name, param in frozen.items()}
