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

from ptcollect.errors import CallMismatchError, OutOfTurnError, PeerLostError, TreeMismatchError
from ptcollect.foundation.heap import has_grad_scaler
from ptcollect.foundation.leaves.sparse import sparse_zeros
from ptcollect.foundation.leaves.tree import Leaves, sorted_paths
from ptcollect.foundation.options import Options
from ptcollect.foundation.value import call_cached, canonical, fingerprint
from ptcollect.interpreters.step.devices import LeafDevices, compare_placements, get_device_type, may_use_buckets
from ptcollect.interpreters.step.launch_order import LaunchOrders
from ptcollect.stages.comm.context import Axis, Context, Prefetcher
from ptcollect.stages.comm.control import allreduce_record, for_control, gather_bytes
from ptcollect.stages.comm.nodes import Nodes
from ptcollect.stages.comm.twins import Twins
from ptcollect.stages.pipeline import Pipeline

RECORD = 64
"""Bytes of a record: the flag, the verdict on the replicas, whether there is a GradScaler, digests and a time."""
_NUMBER = "a Python"  # how the description of a number begins
_NUMBER_DTYPES = {f"{_NUMBER} float": "float64", f"{_NUMBER} int": "int64", f"{_NUMBER} bool": "bool"}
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
class Description:
    """All that ranks must agree on before a call, and what an error needs to say."""

    pipeline: str
    """The pipeline as code, for messages."""
    facts: dict[str, Any]
    """See `Proposal.facts`; empty where that failed."""
    leaves: list[tuple[str, list[int] | None, str]]
    """Path, shape (None for a missing leaf) and dtype of every leaf that is sent, in natural order."""
    line: list[int]
    """This rank's numbers on the axes along which nothing is sent; where they are the same, leaves must be."""
    failure: str | None = None
    """Why this rank cannot take part, if it cannot."""
    last_failed: bool = False
    """Whether this rank's previous call on the group failed."""
    rank: str = ""
    """Which rank this is, for messages."""
    role: str = ""
    """See `Options.role`."""
    position: int | None = None
    """See `Proposal.position`."""
    devices: dict[str, str] = field(default_factory=dict)
    """The device of each leaf, and of each missing gradient's parameter."""
    streamed: Sequence[str] = ()
    """See `LeafDevices.streamed`."""
    has_buckets: bool = False
    """See `Proposal.has_buckets`."""
    variables: Sequence[str] = ()
    """See `Options.variables`."""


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
            leaves=[_described(path, self.leaves.get(path), is_number=path in self.numbers) for path in self.sent],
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
    devices = _choose_devices(own, _find_holders(peers)) if wanted else {}
    zeros = {path: _make_zeros(shape, dtype, torch.device(devices[path])) for path, (shape, dtype) in wanted.items()}
    found = mine.leaves | zeros
    return {path: found[path] for path in sorted_paths(found)} if zeros else found


async def agree_with_twins(mine: Proposal, twins: Twins) -> None:
    """Raise on all `twins` unless they bring the same call. The ranks of their groups are not told here."""
    axes: dict[str | None, Axis] = {twins.axis: Axis(twins.rank, twins.size)}
    paths = tuple(filter(twins.paths.__contains__, mine.sent))
    await agree(replace(mine, endpoint=Endpoint(axes, mine.endpoint.name), sent=paths, axes=axes), Context(axes))


def _find_holders(described: Sequence[Description]) -> dict[str, Description]:
    """Return for each leaf one rank on which it is not missing."""
    return {path: each for each in described for path, shape, _ in each.leaves if shape is not None}


def _choose_devices(own: Description, holders: Mapping[str, Description]) -> dict[str, str]:
    """Return the devices of a rank's leaves, including the zeros that replace its missing ones."""
    numbers = {path for path, _, dtype in own.leaves if dtype.startswith(_NUMBER)}
    tensors = {path: device for path, device in own.devices.items() if path not in numbers}
    chosen = dict(own.devices)
    for path in holders.keys() - chosen.keys():
        peer = holders[path].devices
        if own.streamed:  # the device selects the backend, which must be the peer's
            kind = get_device_type(peer[path])
            chosen[path] = next((device for device in tensors.values() if get_device_type(device) == kind), kind)
        else:
            neighbors = (device for other, device in tensors.items() if peer.get(other) == peer[path])
            chosen[path] = next(neighbors, next(iter(tensors.values()), "cpu"))
    return chosen


def _compare_devices(described: Sequence[Description]) -> None:
    """Raise a TreeMismatchError if the ranks' devices disagree once missing leaves are replaced."""
    used = [set(each.devices.values()) for each in described]
    if max(map(len, used)) <= 1 and len({get_device_type(device) for devices in used for device in devices}) <= 1:
        return
    dtypes = {
        path: _NUMBER_DTYPES.get(dtype, dtype)
        for each in described
        for path, shape, dtype in each.leaves
        if shape is not None and 0 not in shape
    }
    holders, paths, placements = _find_holders(described), sorted_paths(dtypes), {}
    for each in described:
        devices = _choose_devices(each, holders)
        placements[each.rank] = LeafDevices({path: devices[path] for path in paths}, dtypes, each.streamed)
    compare_placements(placements, has_buckets=described[0].has_buckets)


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


def settle(described: Sequence[Description], mine: Description, name: str) -> dict[str, tuple[list[int], str]]:
    """What to do where descriptions differ: fill in missing leaves, or raise the same error on every rank.

    `name` is that of the pipeline, and selects the advice.

    Returns:
        Path -> (shape, dtype) of leaves that this rank lacks, some other rank has, and ``missing="zeros"`` fills.
    """
    for each in described:
        if each.failure is not None:
            raise PeerLostError(f"{each.rank} could not take part in this call, so no rank did: {each.failure}")
    first = described[0]
    for each in described:
        if each.last_failed != first.last_failed:
            failed, other = (each, first) if each.last_failed else (first, each)
            raise PeerLostError(
                f"the previous call failed on {failed.rank} and not on {other.rank}: their replicas may differ now; "
                "restore all ranks from the same state, then go on"
            )
    for what, fact in first.facts.items():
        odd = next((each for each in described if each.facts[what] != fact), None)
        if odd is not None:
            here, there = (each.pipeline if what == "pipelines" else each.facts[what] for each in (first, odd))
            raise CallMismatchError(
                f"ranks brought different {what}: {first.rank} has {here}, {odd.rank} has {there}; every rank must "
                "make the same call in the same order"
            )
    lines = {tuple(each.line): [other for other in described if other.line == each.line] for each in described}
    # Check the other lines too, so that a mismatch on one of them raises on every rank.
    for first, *others in lines.values():
        if (odd := next((each for each in others if each.position != first.position), None)) is not None:
            raise CallMismatchError(
                f"ranks brought different positions in their nodes: {first.rank} has {first.position}, {odd.rank} has "
                f"{odd.position}; a pipeline between nodes must connect ranks with the same position"
            )
    missing_by_line = {line: _missing_leaves(ranks, mine, name) for line, ranks in lines.items()}
    for ranks in lines.values():
        _compare_devices(ranks)
    return missing_by_line[tuple(mine.line)]


def _missing_leaves(described: Sequence[Description], mine: Description, name: str) -> dict[str, tuple[list[int], str]]:
    show = functools.partial(_show, has_length=name != "tiled_all_gather")
    tables = {each.rank: {path: (shape, dtype) for path, shape, dtype in each.leaves} for each in described}
    wanted: dict[str, tuple[list[int], str]] = {}
    for path in sorted_paths({path for table in tables.values() for path in table}):
        found = {rank: table[path] for rank, table in tables.items() if path in table}
        present = {rank: leaf for rank, leaf in found.items() if leaf[0] is not None}
        odd = next((rank for rank in tables if rank not in found), None)
        if odd is not None:
            rank, leaf = next(iter(found.items()))
            raise TreeMismatchError(
                f"leaf {path!r}: {rank} has {show(leaf)}, {odd} has no such leaf; every rank must pass the same "
                "structure"
            )
        if not present:
            continue
        first, (shape, dtype) = next(iter(present.items()))
        odd = next((rank for rank, leaf in present.items() if leaf != (shape, dtype)), None)
        if odd is not None:
            other, fix = found[odd][0], ""
            if name == "all_gather" and shape and other and shape[0] != other[0] and shape[1:] == other[1:]:
                fix = "; to concatenate leaves of different lengths, pass tiled=True"
            raise TreeMismatchError(
                f"leaf {path!r}: {first} has {show((shape, dtype))}, {odd} has {show(found[odd])}; every rank must "
                f"pass the same shapes and dtypes{fix}"
            )
        odd = next((rank for rank in found if rank not in present), None)
        if odd is not None and dtype.startswith(_NUMBER):
            raise TreeMismatchError(f"leaf {path!r} is None on {odd} and {dtype} on {first}; pass a number on all")
        if odd is not None and name in ("all_gather", "tiled_all_gather"):
            raise TreeMismatchError(
                f"leaf {path!r} is None on {odd} and {show((shape, dtype))} on {first}; pass a tensor on all ranks: "
                "zeros, or with tiled=True one of length 0"
            )
        if odd is not None and mine.facts["missing options"] != "zeros":
            raise TreeMismatchError(
                f"leaf {path!r} is None (no gradient) on {odd} and {show((shape, dtype))} on {first}; "
                'pass missing="zeros" to count a missing gradient as zeros'
            )
        if mine.rank not in present:
            wanted[path] = (shape or [], dtype)
    return wanted


def _show(leaf: tuple[list[int] | None, str], *, has_length: bool) -> str:
    shape, dtype = leaf
    if dtype.startswith(_NUMBER):
        return dtype
    if shape and not has_length:
        return f"({', '.join(['*', *map(str, shape[1:])])}) {dtype}"
    return "None" if shape is None else f"{tuple(shape)} {dtype}"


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


def _described(path: str, leaf: Tensor | None, *, is_number: bool) -> tuple[str, list[int] | None, str]:
    if leaf is None:
        return path, None, ""
    if is_number:
        return path, [], f"{_NUMBER} {type(leaf.item()).__name__}"
    return path, list(leaf.shape), str(leaf.dtype).replace("torch.", "sparse " if leaf.is_sparse else "")
