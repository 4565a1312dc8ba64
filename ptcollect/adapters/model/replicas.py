"""Comparing, broadcasting and averaging the tensors that should be equal across ranks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from ptcollect.adapters.model.conflicts import refuse_dtensor_shards
from ptcollect.adapters.model.layout import ModelLayout, find_routes
from ptcollect.adapters.model.ranks import connect_ranks, ranks_of
from ptcollect.engine.call.caller import Caller
from ptcollect.engine.call.control import Control
from ptcollect.engine.call.metrics import Meter
from ptcollect.engine.call.subclasses import open_wrappers
from ptcollect.engine.dispatch import run_for_adapter
from ptcollect.engine.distributed.control import find_flags
from ptcollect.engine.distributed.engine import send_control
from ptcollect.engine.distributed.process_groups import axes_of
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.pinned import copy_to_devices
from ptcollect.foundation.leaves.tree import Leaves, flatten
from ptcollect.foundation.options import Group, RunOptions
from ptcollect.reducers.average import average
from ptcollect.reducers.broadcast import broadcast
from ptcollect.reducers.replicas import SameEverywhere, describe_differences
from ptcollect.reducers.trimmed_mean import median_avg
from ptcollect.stages.chain import chain
from ptcollect.stages.comm.call_facts import ON_WEIGHTS
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import join_routes
from ptcollect.transforms.bucketize import DEVICE_CAP, bucketize
from ptcollect.transforms.parameters.buffers import WithBuffers, choose_copy, is_robust, view_as_number, with_buffers

BeforeWrite: TypeAlias = Callable[[str, Tensor, Tensor], None]
"""Called with the name, the local tensor and its new value, before that is written."""


def compare_replicas(pipeline: Pipeline, tensors: Leaves, group: Group | None) -> None:
    """Raise a TreeMismatchError if the `tensors` that `pipeline` sends differ between ranks."""
    routes = find_routes(pipeline, tensors, group)
    if any(routes.values()):
        options: RunOptions = {"group": group, "donate": True}
        run_for_adapter(SameEverywhere(routes), dict(tensors), None, options, Caller(dense_bytes=0))


def find_differences(caller: str, pipeline: Pipeline, tensors: Leaves, group: Group | None) -> dict[str, str]:
    """Return a description of each of `tensors` that `pipeline` sends and that differs between ranks, by name.

    Raises:
        TreeMismatchError: another rank makes a different call.
    """
    routes = find_routes(pipeline, tensors, group)
    if not any(routes.values()):
        return {}
    leaves, _ = flatten({name: each.detach() for name, each in tensors.items()})
    control = Control(caller, leaves=leaves, routes=routes, exchange=partial(describe_differences, leaves, routes))
    differences: dict[str, str] = send_control(control, {"group": group}).result
    return differences


def find_constant_buffers(
    caller: str, pipeline: Pipeline, buffers: Leaves, copied: frozenset[str], group: Group | None
) -> frozenset[str]:
    """Return those `copied` `buffers` that a round of `pipeline` need not send. All ranks must call this.

    The other dtypes accompany the floating-point buffers of their module, so they are read only if one of those differs
    between ranks. Beside constant scales, they may be the weights of a quantized model.
    """
    if not (copied and isinstance(with_buffers(pipeline, buffers, copied), WithBuffers)):
        return frozenset()
    floating = {name: each for name, each in buffers.items() if name in copied and each.is_floating_point()}
    differing = _find_differing_anywhere(caller, pipeline, floating, group)
    owners = {name.rpartition(".")[0] for name in differing}
    companions = {name: buffers[name] for name in copied - floating.keys() if name.rpartition(".")[0] in owners}
    return copied - differing - _find_differing_anywhere(caller, pipeline, companions, group)


def _find_differing_anywhere(caller: str, pipeline: Pipeline, tensors: Leaves, group: Group | None) -> set[str]:
    """Return the names of the `tensors` that differ on any line of a mesh, because all lines must make one call."""
    differences = find_differences(caller, pipeline, tensors, group)
    if tensors and len(axes_of(group)) > 1:
        return set(find_flags(caller, {name: name in differences for name in tensors}, group))
    return set(differences)


def align_replicas(pipeline: Pipeline, tensors: Leaves, group: Group | None, mode: str) -> None:
    """Connect the ranks, then compare (``mode="check"``) or broadcast the `tensors` that `pipeline` sends."""
    if mode not in ("check", "broadcast", "trust"):
        raise ValueError(f'replicas: expected "check", "broadcast" or "trust", got {mode!r}')
    tensors = {name: each for name, each in tensors.items() if not is_lazy(each)}
    refuse_dtensor_shards(pipeline, tensors, group)
    connect_ranks(pipeline, group, [each.device for each in tensors.values() if each.requires_grad])
    if mode == "check":
        compare_replicas(pipeline, tensors, group)
    elif mode == "broadcast":  # comparing first is far cheaper on a slow link, and DDP has broadcast already
        differing = frozenset(find_differences("the initial broadcast", pipeline, tensors, group))
        for axis, names in find_routes(pipeline, tensors, group).items():
            combine_tensors(broadcast(axis=axis), {name: tensors[name] for name in names & differing}, {"group": group})


def average_replicas(
    pipeline: Pipeline,
    tensors: Mapping[str, Any],
    options: RunOptions,
    before_write: BeforeWrite | None = None,
    *,
    meter: Meter | None,
    robust: bool = True,
    copied: frozenset[str] = frozenset(),
) -> None:
    """Replace `tensors` with their uncompressed mean over the ranks of `pipeline`.

    If `robust` is set and `pipeline` has a robust stage, the median is used instead. Those that are `copied` get one
    rank's values; see `choose_copy`.
    """
    reducer = median_avg if robust and is_robust(pipeline) else average
    routes = find_routes(pipeline, tensors, options["group"])
    for axis, names in join_routes(routes, pipeline._traits.joint_axes).items():
        mean = chain(bucketize(device_cap=DEVICE_CAP), reducer(axis=axis))
        combine_tensors(mean, {name: tensors[name] for name in names - copied}, options, before_write, meter=meter)
        if copied:
            copy = choose_copy(axis, is_robust=is_robust(pipeline))
            chosen = {name: view_as_number(tensors[name]) for name in names & copied}
            combine_tensors(copy, chosen, {"group": options["group"]}, before_write, meter=meter)


def broadcast_within_replica(
    layout: ModelLayout, ranks: frozenset[int], buffers: Leaves, before_write: BeforeWrite | None
) -> None:
    """Broadcast `buffers` within each set of ranks that DDP or FSDP2 trains as one model replica.

    As in DDP, the first rank is the source. `ranks` has one rank of each replica.
    """
    if not buffers:
        return
    for group in find_groups_within_replica(layout, ranks):
        combine_tensors(chain(bucketize(), broadcast()), buffers, {"group": group}, before_write)


def find_groups_within_replica(layout: ModelLayout, ranks: frozenset[int]) -> list[Any]:
    """Return the groups over which DDP or FSDP2 averages within one replica. `ranks` has one rank of each replica."""
    groups = [ddp.process_group for ddp in layout.ddps]
    groups += [group for unit in layout.units.values() for group in unit.list_groups()]
    within = {}
    for group in groups:
        members = ranks_of(group)
        is_in_one_replica = len(members & ranks) == 1
        if len(members) > 1 and is_in_one_replica:
            within[members] = group
    # A group that is a part of another is left out.
    return [group for members, group in within.items() if not any(members < other for other in within)]


def combine_tensors(
    pipeline: Pipeline,
    tensors: Mapping[str, Tensor | None],
    options: RunOptions,
    before_write: BeforeWrite | None = None,
    *,
    meter: Meter | None = None,
    step: int = 0,
) -> None:
    """Run `pipeline` on `tensors` in place, from a fresh state. An entry that is None contributes zeros."""
    # Never empty: ranks that hold other shards may have something to send, and all ranks of a mesh make the call.
    tree: dict[str, Any] = {name: None if each is None else each.detach() for name, each in tensors.items()}
    if pipeline.copies:
        tree = open_wrappers(tree)
    targets = {name: each for name, each in tree.items() if each is not None}
    tree = tree or {"nothing": torch.empty(0, device="cpu")}
    state = pipeline.init(tree) | {"step": step} if pipeline.stateful else None
    options = options | {"missing": "zeros", "check": "every_step"}
    caller = Caller(meter=meter, dense_bytes=0, stage_options=ON_WEIGHTS)
    values = run_for_adapter(pipeline, tree, state, options, caller).tree
    write_tensors(targets, values, before_write)


def write_tensors(targets: Leaves, values: Leaves, before_write: BeforeWrite | None = None) -> None:
    """Copy `values` into the detached `targets`."""
    on_devices, on_host = [], []
    for name, target in targets.items():
        if values[name] is target:
            continue
        old, new = local(target), local(values[name])
        if before_write is not None:
            before_write(name, old, new)
        if new.is_cpu and not old.is_cpu:
            on_devices.append(old)
            on_host.append(new)
        else:
            old.copy_(new)
    copy_to_devices(on_devices, on_host)
