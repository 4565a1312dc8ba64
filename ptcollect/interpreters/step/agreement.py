"""Agreement before traffic: no rank sends a tensor before all ranks know that they brought the same call.

Each rank has a fixed-size record: a digest of all that must be equal, and a flag. Records go round by dissemination, in
ceil(log2 n) rounds of one send and one receive: in round k a rank hears from the rank 2**k to its left, compares
digests, and passes on whether it has seen a difference. After round k it has covered the 2**(k+1) ranks up to itself,
so at the end every rank knows whether all agree. Only if they do not, they exchange full descriptions and all raise the
same error.

Leaves that are not sent need not agree, and those that are need not along a mesh dim along which nothing is: so ranks
may have experts of their own, and other shards of a model.

Source: Hensgen, Finkel and Manber 1988, Two algorithms for barrier synchronization, section 3.
"""

from __future__ import annotations

import functools
import json
import struct
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from ptcollect.errors import OutOfTurnError, TreeMismatchError
from ptcollect.foundation.heap import has_grad_scaler
from ptcollect.foundation.leaves.sparse import sparse_zeros
from ptcollect.foundation.leaves.tree import Leaves, sorted_paths
from ptcollect.foundation.options import Options
from ptcollect.foundation.value import call_cached, canonical, fingerprint
from ptcollect.interpreters.step.devices import LeafDevices, may_use_buckets
from ptcollect.interpreters.step.launch_order import LaunchOrders
from ptcollect.interpreters.step.mismatches import Description, choose_devices, describe_leaf, find_holders, settle
from ptcollect.stages.comm.context import Axis, Context, Prefetcher
from ptcollect.stages.comm.control import allreduce_record, for_control, gather_bytes
from ptcollect.stages.comm.nodes import Nodes
from ptcollect.stages.comm.twins import Twins
from ptcollect.stages.pipeline import Pipeline

RECORD = 64
"""Bytes of a record: the flag, the verdict on the replicas, whether there is a GradScaler, digests and a time."""
_SECONDS = struct.Struct(">f")  # compares as bytes do


@dataclass
class Endpoint:
    """Where a call happens: the axes that this rank sees, what it is called in messages, and what happened before."""

    axes: dict[str | None, Axis]
    name: str
    ranks: Mapping[str | None, Sequence[int]] = field(default_factory=dict)
    """Axis -> the global ranks along it; empty where there are no real ones."""
    last_failed: bool = False
    unanimous: Exception | None = None
    """The error of the present call that every rank raises; the connection is sound then."""
    prefetcher: Prefetcher | None = None
    """Who performs calls while the ranks go on, where a call leaves all that it sends to such calls."""
    checked: set[bytes] = field(default_factory=set)
    """Digests of the pipelines that have been called here with ``check="first"``."""
    allocators: dict[str | None, Callable[[int], Tensor]] = field(default_factory=dict)
    """See `Context.allocators`."""
    streamed: frozenset[tuple[str | None, str]] = frozenset()
    """See `Context.streamed`."""
    find_nodes: Callable[[str | None], Nodes] | None = None
    """See `Context.find_nodes`."""
    twins: Twins | None = None
    """Those of the present call."""
    round_trips: dict[str | None, float] = field(default_factory=dict)
    """Axis -> `Transport.round_trip`, which only the ranks along it have in common."""
    round_trip: float = 0.0
    """The longest of those on any rank, once all ranks know it. It decides the window."""
    has_scaler: bool | None = None
    """Whether any rank had a GradScaler when the ranks last compared a pipeline with custom code."""
    launch_orders: LaunchOrders = field(default_factory=LaunchOrders)

    def assume_round_trip(self, seconds: float) -> None:
        """Take this round-trip time along every axis, as a virtual rank does."""
        self.round_trip, self.round_trips = seconds, dict.fromkeys(self.axes, seconds)


@dataclass(frozen=True)
class Proposal:
    """What one rank brings to a call, and the ranks must agree on."""

    pipeline: Pipeline | str
    """Or the caller of a control message."""
    endpoint: Endpoint
    options: Options
    step: int = 0
    leaves: Leaves = field(default_factory=dict)
    sent: tuple[str, ...] = ()
    """Paths of the leaves that are sent, missing ones included, in natural order."""
    axes: Collection[str | None] = ()
    """The axes along which something is sent."""
    failure: Exception | None = None
    """Why this rank cannot take part, if it cannot."""
    numbers: Collection[str] = ()
    """The leaves that are Python numbers. They are sent through the host, where a peer's tensor may not be."""

    def facts(self) -> dict[str, Any]:
        """What must be equal on all ranks, beside the leaves, by what messages call it."""
        twins, scale = self.endpoint.twins, self.options.loss_scale
        if scale is not None and callable(scale):
            scale = "not read"
        return {
            "pipelines": self.pipeline if isinstance(self.pipeline, str) else canonical_once(self.pipeline),
            "steps": self.step,
            "missing options": self.options.missing,
            "check options": self.options.check,
            "weight options (one rank passes weight, another does not)": self.options.weight is not None,
            "loss scales (load the same GradScaler state on all ranks)": scale,
            "numbers of ranks that DDP keeps equal in their nodes": 1 if twins is None else twins.size,
        }

    @property
    def position(self) -> int | None:
        """Which twin's slice this rank sends. It must be equal only along `axes`; the twins may lie along others."""
        twins = self.endpoint.twins
        return None if twins is None or isinstance(self.pipeline, str) else twins.rank

    @property
    def has_buckets(self) -> bool:
        """Whether leaves of one dtype and device may share a message."""
        return not isinstance(self.pipeline, str) and may_use_buckets(self.options.traced_pipeline or self.pipeline)

    @property
    def streamed(self) -> tuple[str, ...]:
        """See `LeafDevices.streamed`. A control message always goes through the host."""
        if not self.endpoint.streamed or isinstance(self.pipeline, str):
            return ()
        return tuple(sorted({kind for axis, kind in self.endpoint.streamed if axis in self.axes}))

    def digest(self, axis: str | None) -> bytes:
        """16 bytes that are equal on two ranks along `axis` only if what they bring agrees."""
        if self.failure is not None:
            return fingerprint(f"{self.endpoint.name} failed: {self.failure}")
        paths = self.sent if axis in self.axes else ()
        position = self.position if self.endpoint.twins is not None and axis in self.axes else None
        found = map(self.leaves.get, paths)
        kinds = tuple([None if x is None else (x.shape, x.dtype, x.is_sparse, x.device) for x in found])
        leaves, groups = _digest_leaves(paths, kinds, self.streamed)
        if groups and self.has_buckets:
            leaves += groups
        if self.options.variables:
            leaves += str([path for path in paths if path in self.options.variables])
        if self.numbers:
            leaves += "".join(f" {path}" for path in paths if path in self.numbers)
        return fingerprint(f"{self.facts()} {leaves} {position} {self.endpoint.last_failed}")

    def describe(self) -> Description:
        """The same in full, for the ranks to compare when digests differ."""
        like = {path: leaf for path, leaf in self.options.like.items() if path not in self.leaves}
        return Description(
            pipeline=str(self.pipeline),
            facts={} if self.failure is not None else self.facts(),
            leaves=[describe_leaf(path, self.leaves.get(path), is_number=path in self.numbers) for path in self.sent],
            line=[place.rank for axis, place in self.endpoint.axes.items() if axis not in self.axes],
            failure=None if self.failure is None else f"{type(self.failure).__name__}: {self.failure}",
            last_failed=self.endpoint.last_failed,
            rank=self.endpoint.name,
            role=self.options.role,
            position=self.position,
            devices={path: str(leaf.device) for path, leaf in (self.leaves | like).items()},
            streamed=self.streamed,
            has_buckets=self.has_buckets,
            variables=sorted(self.options.variables or ()),
        )


async def agree(mine: Proposal, context: Context) -> Leaves:
    """This rank's leaves, with zeros for those that only others have; where ranks disagree, all of them raise."""
    own = None if await _agreed(mine, context) else mine.describe()
    everyone = [] if own is None else await _describe_all(own, context)
    mine.endpoint.last_failed = False  # every rank knows by now
    if own is None:
        return mine.leaves
    try:
        if mine.failure is not None:
            raise mine.failure
        wanted = settle(everyone, own, getattr(mine.options.traced_pipeline or mine.pipeline, "name", ""))
    except Exception as error:
        roles = {each.role for each in everyone}
        if isinstance(error, TreeMismatchError) and "early" in roles and "" not in roles:
            mine.endpoint.unanimous = OutOfTurnError(str(error))
            raise mine.endpoint.unanimous from None
        mine.endpoint.unanimous = error
        raise
    peers = [each for each in everyone if each.line == own.line]
    if mine.options.variables is not None:
        mine.options.variables.update(set(mine.sent) & {path for each in peers for path in each.variables})
    devices = choose_devices(own, find_holders(peers)) if wanted else {}
    zeros = {path: _make_zeros(shape, dtype, torch.device(devices[path])) for path, (shape, dtype) in wanted.items()}
    found = mine.leaves | zeros
    return {path: found[path] for path in sorted_paths(found)} if zeros else found


async def agree_with_twins(mine: Proposal, twins: Twins) -> None:
    """Raise on all `twins` unless they bring the same call. The ranks of their groups are not told here."""
    axes: dict[str | None, Axis] = {twins.axis: Axis(twins.rank, twins.size)}
    paths = tuple(filter(twins.paths.__contains__, mine.sent))
    await agree(replace(mine, endpoint=Endpoint(axes, mine.endpoint.name), sent=paths, axes=axes), Context(axes))


def _make_zeros(shape: list[int], kind: str, device: torch.device) -> Tensor:
    sparse, _, dtype = kind.rpartition(" ")
    return (sparse_zeros if sparse else torch.zeros)(shape, dtype=getattr(torch, dtype), device=device)


async def _agreed(mine: Proposal, context: Context) -> bool:
    """Whether ranks along every axis have the same digest; the same answer on all of them.

    The records also compare the call's `ReplicaProbe`, and spread the longest round-trip time over the whole mesh.
    """
    probe, axes = mine.options.probe, list(context.axes)
    flags, longest = _AGREES + (_NOT_COMPARED if probe is None else _EQUAL), _SECONDS.pack(0)
    is_custom = isinstance(mine.pipeline, Pipeline) and mine.pipeline.has_custom_code
    flags += bytes([is_custom and has_grad_scaler()])
    for axis in axes:
        replicas = b"" if probe is None else probe.digests.get(axis, b"")
        record = (flags + mine.digest(axis) + replicas).ljust(RECORD - 4, b"\0") + longest
        record = await allreduce_record(record, _combine_records, context.along([axis]), "agreement")
        # The axis has been connected by now.
        flags, longest = record[:3], max(record[-4:], _SECONDS.pack(mine.endpoint.round_trips.get(axis, 0)))
    # What only ranks along the last axis have seen, they tell those along the others.
    record = await allreduce_record(flags + bytes(1) + longest, _combine_records, context.along(axes[:-1]), "flags")
    (mine.endpoint.round_trip,) = _SECONDS.unpack(record[-4:])
    if is_custom:
        mine.endpoint.has_scaler = bool(record[2])
    if probe is not None:
        probe.may_differ = record[1:2] == _UNEQUAL
    return record[:1] == _AGREES


def _combine_records(mine: bytes, theirs: bytes) -> bytes:
    if mine == theirs:
        return mine
    own, other = mine[3:-4], theirs[3:-4]
    flag = min(mine[:1], theirs[:1], _AGREES if own[:_DIGEST] == other[:_DIGEST] else _DIFFERS)
    verdict = min(mine[1:2], theirs[1:2], _EQUAL if own[_DIGEST:] == other[_DIGEST:] else _UNEQUAL)
    return flag + verdict + max(mine[2:3], theirs[2:3]) + own + max(mine[-4:], theirs[-4:])


_DIGEST = 16  # bytes
# The smallest value prevails.
_DIFFERS, _AGREES = b"\0", b"\1"
_NOT_COMPARED, _UNEQUAL, _EQUAL = b"\0", b"\1", b"\2"


async def _describe_all(mine: Description, context: Context) -> list[Description]:
    """What all ranks describe, in order."""
    described = [mine]
    for axis in context.axes:
        known = json.dumps([asdict(each) for each in described]).encode()
        lists = await gather_bytes(known, for_control(context, axis, "agreement"))
        described = [
            Description(**{**each, "leaves": [tuple(leaf) for leaf in each["leaves"]]})
            for text in lists
            for each in json.loads(text)
        ]
    return described


_remembered = functools.lru_cache(maxsize=256)(canonical)
canonical_once: Callable[[Pipeline], str] = functools.partial(call_cached, _remembered)
"""`canonical`, remembered."""


@functools.lru_cache(maxsize=256)
def _digest_leaves(
    paths: tuple[str, ...],
    kinds: tuple[tuple[torch.Size, torch.dtype, bool, torch.device] | None, ...],
    streamed: tuple[str, ...],
) -> tuple[str, str]:
    """Return a digest of the leaves and their backends, and one of their groups if a dtype is on several devices."""
    sent = {path: kind for path, kind in zip(paths, kinds, strict=True) if kind and 0 not in kind[0]}
    dtypes = {path: (dtype, is_sparse) for path, (_, dtype, is_sparse, _) in sent.items()}
    placement = LeafDevices({path: str(device) for path, (*_, device) in sent.items()}, dtypes, streamed)
    leaves = fingerprint(repr((paths, [kind and kind[:3] for kind in kinds], placement.list_streamed())))
    groups = placement.group_leaves()
    is_split = len(set(groups.values())) > len(set(dtypes.values()))
    return leaves.hex(), fingerprint(repr(groups)).hex() if is_split else ""
