"""The planner's network models, which give the duration of a message and the ports that it occupies."""

from __future__ import annotations

import itertools
import json
import math
import re
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from ptcollect.engine.simulation.json_files import find_similar, read_json
from ptcollect.foundation.files import write_file
from ptcollect.foundation.sizes import parse_rate, parse_seconds
from ptcollect.foundation.value import read_boolean, whole_number

Table = tuple[tuple[float, ...], ...]
"""One number per pair of ranks: ``table[source][destination]``."""


_LINK_KEYS = ("bandwidth", "latency", "message_overhead")
_TWO_LEVEL_KEYS = ("inside", "between", "ranks_per_node", "shared_uplink")


def _parse_field(name: str, value: Any, parse: Callable[[object, str], float]) -> float | Table:
    """Return `value` in bytes per second or seconds, or as a matrix of these."""
    if not _is_row(value):
        return parse(value, f"Link({name})")
    if not all(map(_is_row, value)):
        raise ValueError(f"Link({name}): expected one value or a square matrix, got {str(value)[:200]}")
    if any(len(row) != len(value) for row in value):
        raise ValueError(f"Link({name}): expected a square matrix, got rows of lengths {[len(row) for row in value]}")
    return tuple(
        tuple(_parse_entry(name, entry, i, j, parse) for j, entry in enumerate(row)) for i, row in enumerate(value)
    )


def _parse_delay(value: object, what: str) -> float:
    if math.isinf(seconds := parse_seconds(value, what)):
        raise ValueError(f'{what}: expected a finite number of seconds, or text such as "20ms", got {value!r}')
    return seconds


def _is_row(value: Any) -> bool:
    return isinstance(value, Sequence) and not isinstance(value, str)


def _parse_entry(name: str, entry: Any, row: int, column: int, parse: Callable[[object, str], float]) -> float:
    try:
        return parse(entry, f"Link({name})[{row}][{column}]")
    except ValueError:
        if row != column:
            raise
        return float(entry) if isinstance(entry, (int, float)) else math.nan  # no message uses the diagonal


class Route(NamedTuple):
    """The ports, bandwidth, latency and overhead of a message from one rank to another."""

    out: tuple[str, int]
    """The port that it leaves by; one message at a time."""
    into: tuple[str, int]
    """The port that it arrives by; one message at a time."""
    seconds_per_byte: float
    latency: float
    overhead: float

    def busy(self, size: int) -> float:
        """How long a message of `size` bytes occupies both ports."""
        return self.overhead + size * self.seconds_per_byte


@dataclass(frozen=True)
class Link:
    r"""A network model: every rank has one full-duplex port, which carries one message at a time in each direction.

    .. math:: t(m) = \text{latency} + \text{message\_overhead} + \frac{m}{\text{bandwidth}}

    is the time to deliver m bytes, counted from when both sides are ready and both ports are free. The ports are
    occupied for that time minus the latency.

    `save` and `load` use JSON: ``{"bandwidth": bytes per second, "latency": seconds, "message_overhead": seconds}``,
    where each value may be a matrix, a list of rows indexed ``[source][destination]``. For `two_level` it is
    ``{"inside": {...}, "between": {...}, "ranks_per_node": int, "shared_uplink": bool}``, with two links as above. A
    misspelled key raises, any other unknown key that holds a number warns, and notes are ignored.

    Args:
        bandwidth: bytes per second, or a string such as ``"1gbit"``, ``"940 Mbits/sec"``, ``"117 MB/s"``; or a matrix
            of either, ``bandwidth[source][destination]``, whose diagonal is ignored.
        latency: seconds, a string such as ``"20ms"``, or a matrix. It includes the backend's handshake before each
            message. gloo has one, so for gloo use the round-trip time, as ``ping`` prints it.
        message_overhead: seconds for which each message occupies its ports regardless of size; or a string or matrix.

    Raises:
        ValueError: a value is not a valid bandwidth or duration, or the matrices differ in size.

    Source: Hockney 1994, The communication challenge for MPP (latency and bandwidth); Alexandrov et al. 1997, LogGP
    (what a message costs at its port).

    >>> import ptcollect as pc
    >>> pc.Link("1gbit", latency="20ms")
    Link(bandwidth=125000000.0, latency=0.02, message_overhead=0.0)
    """

    bandwidth: Any
    latency: Any = 0.0
    message_overhead: Any = 0.0

    def __post_init__(self) -> None:
        for name, parse in zip(_LINK_KEYS, (parse_rate, _parse_delay, _parse_delay), strict=True):
            object.__setattr__(self, name, _parse_field(name, getattr(self, name), parse))
        sizes = {len(each) for each in self._quantities() if isinstance(each, tuple)}
        if len(sizes) > 1:
            raise ValueError(
                f"Link: expected all matrices to have the same size (the number of ranks), got sizes {sorted(sizes)}"
            )

    def check(self, ranks: int) -> None:
        """Raise if this link cannot describe a world of `ranks` ranks.

        Raises:
            ValueError: a matrix is for another number of ranks.
        """
        for each in self._quantities():
            if isinstance(each, tuple) and len(each) != ranks:
                raise ValueError(
                    f"Link: the matrix is for {len(each)} ranks, but the world size is {ranks}; pass a matrix with "
                    "one row and one column per rank"
                )

    @property
    def alike(self) -> bool:
        """Whether the link is uniform: the same between any two ranks of a node, and between any two nodes."""
        return not any(isinstance(each, tuple) for each in self._quantities())

    @property
    def node_size(self) -> int:
        """The number of ranks per node; 1 if the link does not model nodes."""
        return 1

    def node(self, rank: int) -> int:
        """Return the node of `rank`; all ranks are in node 0 unless the link is from `two_level`."""
        return 0

    def route(self, source: int, destination: int) -> Route:
        """Return the ports and costs of a message from rank `source` to rank `destination`."""
        bandwidth, latency, overhead = (
            each[source][destination] if isinstance(each, tuple) else each for each in self._quantities()
        )
        return Route(("rank", source), ("rank", destination), 1 / bandwidth, latency, overhead)

    def _find_longest_latency(self, ranks: int) -> float:
        pairs = itertools.permutations(range(ranks), 2) if isinstance(self.latency, tuple) else [(0, ranks - 1)]
        return max((self.route(*pair).latency for pair in pairs), default=0.0)

    def save(self, path: str | Path) -> None:
        """Write the link as JSON, in the format above."""
        write_file(path, json.dumps(self._json(), indent=1).encode() + b"\n")

    @staticmethod
    def load(path: str | Path) -> Link:
        """Read a link from a file written by `save` or by a measurement.

        Raises:
            ValueError: the file has another format; the message says what is expected.
        """
        return read_json(path, lambda content: _from_json(content, str(path)))

    def _json(self) -> dict[str, Any]:
        return {"bandwidth": self.bandwidth, "latency": self.latency, "message_overhead": self.message_overhead}

    def _quantities(self) -> tuple[float | Table, float | Table, float | Table]:
        return self.bandwidth, self.latency, self.message_overhead


@dataclass(frozen=True)
class TwoLevel(Link):
    """A network with one link within each node and another between nodes; see `two_level`."""

    bandwidth: Any = math.inf
    inside: Link = Link(math.inf)
    between: Link = Link(math.inf)
    ranks_per_node: int = 1
    shared_uplink: bool = True

    def __repr__(self) -> str:
        shared = "" if self.shared_uplink else ", shared_uplink=False"
        return f"two_level(inside={self.inside}, between={self.between}, ranks_per_node={self.ranks_per_node}{shared})"

    def check(self, ranks: int) -> None:
        if ranks % self.ranks_per_node:
            raise ValueError(
                f"two_level: the world size {ranks} is not divisible by ranks_per_node={self.ranks_per_node}"
            )

    @property
    def node_size(self) -> int:
        return self.ranks_per_node

    def node(self, rank: int) -> int:
        return rank // self.ranks_per_node

    def route(self, source: int, destination: int) -> Route:
        source_node, destination_node = self.node(source), self.node(destination)
        if source_node == destination_node:
            return self.inside.route(source, destination)
        # The uplink is a separate port, so inter-node messages do not delay intra-node ones.
        ends = (source_node, destination_node) if self.shared_uplink else (source, destination)
        route = self.between.route(source_node, destination_node)
        return route._replace(out=("uplink", ends[0]), into=("uplink", ends[1]))

    def _json(self) -> dict[str, Any]:
        return {
            "inside": self.inside._json(),
            "between": self.between._json(),
            "ranks_per_node": self.ranks_per_node,
            "shared_uplink": self.shared_uplink,
        }


def two_level(inside: Link, between: Link, ranks_per_node: int, *, shared_uplink: bool = True) -> Link:
    """Model a cluster with one kind of link within each node and another between nodes.

    Intra-node and inter-node messages use separate ports. The ranks of a node are consecutive.

    Args:
        inside: the link between ranks of the same node.
        between: the link between ranks of different nodes.
        ranks_per_node: the number of ranks in a node, at least 1.
        shared_uplink: whether the ranks of a node share one port to the other nodes, which carries one message at a
            time in each direction; otherwise each rank has one.

    Returns:
        A `Link`.

    Raises:
        ValueError: `ranks_per_node` is not a positive int, or a link is not a `Link` with one bandwidth and latency.

    >>> import torch, ptcollect as pc
    >>> link = pc.two_level(pc.Link("80gbit"), pc.Link("8gbit"), ranks_per_node=2)
    >>> flat = pc.plan(
    ...     pc.ring_reduce(), {"w": (1000, 1000)}, world=4, link=link, check="off"
    ... )
    >>> sharded = pc.chain(pc.shard("local"), pc.ring_reduce(axis="node"))
    >>> levels = pc.plan(
    ...     sharded,
    ...     {"w": (1000, 1000)},
    ...     world={"node": 2, "local": 2},
    ...     link=link,
    ...     check="off",
    ... )
    >>> round(flat.seconds * 1e3, 3), round(levels.seconds * 1e3, 3)
    (6.0, 4.4)
    """
    whole_number("two_level(ranks_per_node)", ranks_per_node)
    shared_uplink = read_boolean("two_level(shared_uplink=...)", shared_uplink)
    given: dict[str, Any] = {"inside": inside, "between": between}
    for name, link in given.items():
        if not isinstance(link, Link) or isinstance(link, TwoLevel) or not link.alike:
            raise ValueError(
                f'two_level({name}): expected a Link with one bandwidth and latency, such as Link("25gbit"), and not '
                f"matrices or another two_level; got {link!r}"
            )
    return TwoLevel(inside=inside, between=between, ranks_per_node=ranks_per_node, shared_uplink=shared_uplink)


def _from_json(content: Any, file: str) -> Link:
    entries = content if isinstance(content, dict) else {}
    keys = _TWO_LEVEL_KEYS if entries.keys() & {"inside", "between"} else _LINK_KEYS
    unknown = [key for key in entries if key not in keys]
    for key in unknown:
        if meant := find_similar(key, [name for name in keys if name not in entries]):
            raise ValueError(f"unknown key {key!r}; did you mean {meant!r}?")
    if keys is _LINK_KEYS and "bandwidth" in entries:
        link = Link(**{key: entries[key] for key in keys if key in entries})
    elif entries.keys() >= {"inside", "between", "ranks_per_node"}:
        shared = entries.get("shared_uplink", True)
        if shared not in (True, False):
            raise ValueError(f"shared_uplink: expected true or false without quotes, got {shared!r}")
        inside, between = _from_json(entries["inside"], file), _from_json(entries["between"], file)
        size = entries["ranks_per_node"]
        if isinstance(size, float) and size.is_integer():  # JSON has one type of number
            size = int(size)
        link = two_level(inside, between, size, shared_uplink=bool(shared))
    else:
        raise ValueError(
            'expected {"bandwidth": bytes per second, "latency": seconds, "message_overhead": seconds}, or '
            f'{{"inside": ..., "between": ..., "ranks_per_node": ...}}, got {str(content)[:200]}'
        )
    unused = [key for key in unknown if re.match(r"\W*(\d|None|True|False)", str(entries[key]))]
    if unused and "ptcollect" not in entries:  # `bench --json` writes its other results beside the link
        warnings.warn(f"{file}: the keys {unused} have no effect; the supported keys are {list(keys)}", stacklevel=5)
    return link


def refuse_rate(caller: str, link: object) -> None:
    """Raise a TypeError if `link` is a bandwidth or a file instead of a `Link`."""
    if isinstance(link, Path) or (isinstance(link, str) and link.lower().endswith(".json")):
        raise TypeError(f"{caller}(link=...): expected a Link, got a file; write link=Link.load({str(link)!r})")
    if isinstance(link, (str, int, float)):
        raise TypeError(f"{caller}(link=...): expected a Link, got {link!r}; write link=Link({link!r})")
