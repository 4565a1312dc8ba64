"""Builds a network model from the command-line options of ``plan``, and reports the options that are ignored."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import permutations
from pathlib import Path
from statistics import harmonic_mean, median
from typing import Any, NamedTuple

from ptcollect.commands.candidates import check_nodes
from ptcollect.commands.quantities import format_number
from ptcollect.engine.simulation.json_files import read_json
from ptcollect.engine.simulation.link import Link, TwoLevel, two_level
from ptcollect.foundation.sizes import parse_rate, parse_seconds

INSIDE_BANDWIDTH = {"gloo": "100gbit", "nccl": "230GB/s"}  # for nccl, the bus bandwidth of an A100's NVLink
_DEFAULTS = {"--bandwidth": "1gbit", "--latency": "1ms", "--overhead": "0s", "--inside-latency": "10us"}
_BETWEEN = ("--bandwidth", "--latency", "--overhead")
_INSIDE = ("--inside-bandwidth", "--inside-latency")
_ONE_NODE_NOTE = (
    "There is one node, so this rate is used within it. If it is the bandwidth between nodes, also pass "
    "--inside-bandwidth."
)


class JobNetwork(NamedTuple):
    """The network links of a job, and the notes about them to print for the user."""

    link: Link
    ranks_per_node: int | None
    notes: list[str]
    defaults: dict[str, str]
    """The values that are in use but were neither given nor measured, by their option."""


@dataclass(frozen=True)
class NetworkOptions:
    """The command-line options of ``plan`` that describe the network."""

    given: dict[str, str]
    """The rates and times on the command line, by their option."""
    file: Path | None
    ranks_per_node: int | None
    backend: str
    measured: dict[str, str] = field(default_factory=dict)
    """The values that ``bench`` found for other options."""

    def build_network(self, world: int) -> JobNetwork:
        """Return the network of `world` ranks.

        Raises:
            ValueError: the file, or a value that is needed, is not valid.
        """
        check_nodes(world, self.ranks_per_node)
        if self.file is None:
            return self._build_from_options(world)
        if measured := read_json(self.file, read_measured_network):
            return self._build_from_bench(measured, world)
        try:
            link = Link.load(self.file)
        except TypeError as error:  # a value in the file has the wrong type
            raise ValueError(str(error)) from error
        notes = read_json(self.file, note_bare_numbers)
        if isinstance(link, TwoLevel) or not link.alike:
            return JobNetwork(link, self.ranks_per_node, notes + self._note_replaced(*_BETWEEN, *_INSIDE), {})
        network = replace(self, given=self._select(*_INSIDE) | {"--link": str(self.file)})._add_nodes(link, world)
        return network._replace(notes=notes + self._note_replaced(*_BETWEEN) + network.notes)

    def _build_from_bench(self, measured: MeasuredNetwork, world: int) -> JobNetwork:
        """Build the network from ``bench`` results, using the command-line options for any level not measured."""
        node_size = min(measured.ranks_per_node, world) if self.ranks_per_node is None else self.ranks_per_node
        rates = dict(measured.options)
        if 1 < world <= measured.ranks_per_node:  # --ranks-per-node can only divide the measured node
            rates |= {"--bandwidth": rates["--inside-bandwidth"], "--latency": rates["--inside-latency"]}
        notes = list(measured.notes)
        if measured.is_on_cpu != (self.backend == "gloo"):
            notes.append(f"bench measured {'CPUs' if measured.is_on_cpu else 'GPUs'}, but --backend is {self.backend}.")
        if node_size == world and "--bandwidth" in measured.options:
            notes.append("Not used: the measured rate between nodes. This job has one node.")
        if "--bandwidth" in rates:
            rates["--overhead"] = "0s"  # the measured latency includes it
        elif node_size < world and "--bandwidth" not in self.given:
            notes.append("bench measured only one node. Pass --bandwidth and --latency for the link between nodes.")
        given = {option: text for option, text in self.given.items() if option not in rates}
        network = replace(self, given=given, measured=rates, ranks_per_node=node_size)._build_from_options(world)
        return network._replace(notes=self._note_replaced(*rates) + network.notes + notes)

    def _build_from_options(self, world: int) -> JobNetwork:
        is_one_node = self.ranks_per_node is None and self._select(*_INSIDE) and not self._select(*_BETWEEN)
        options = replace(self, ranks_per_node=world) if is_one_node and world > 0 else self
        return options._add_nodes(self._read_between(), world)

    def _add_nodes(self, between: Link, world: int) -> JobNetwork:
        uses_between = world > (self.ranks_per_node or 1) and "--link" not in self.given
        defaults = self._select_defaults(*_BETWEEN) if uses_between else {}
        if self.ranks_per_node is None:
            notes = self._note_unused(_INSIDE, "Pass --ranks-per-node to describe nodes.")
            return JobNetwork(between, None, notes, defaults)
        inside, notes = self._read_inside(), []
        has_inside_rate = "--inside-bandwidth" in self.given | self.measured
        if self.ranks_per_node == world:
            if not has_inside_rate and self._select("--bandwidth", "--link"):
                return self._build_one_node(between, world)
            fix = "For one node, pass --inside-bandwidth and --inside-latency; for several, lower --ranks-per-node."
            notes += self._note_unused((*_BETWEEN, "--link"), fix)
        if self.ranks_per_node == 1:
            notes += self._note_unused(_INSIDE, "Each node has one rank; pass --bandwidth and --latency.")
        else:
            defaults |= self._select_defaults(*_INSIDE)
        return JobNetwork(two_level(inside, between, self.ranks_per_node), self.ranks_per_node, notes, defaults)

    def _build_one_node(self, link: Link, world: int) -> JobNetwork:
        """Return a single-node network in which `link`, from ``--bandwidth`` or ``--link``, connects the ranks."""
        has_inside_latency = "--inside-latency" in self.given
        defaults = {}
        if has_inside_latency or not self._select("--latency", "--link"):
            link = replace(link, latency=self._read_inside().latency)
            defaults = self._select_defaults("--inside-latency")
        notes = self._note_unused(("--latency",), "For one node, pass --inside-latency.") if has_inside_latency else []
        notes.append(_ONE_NODE_NOTE)
        return JobNetwork(two_level(link, link, world), world, notes, defaults)

    def _read_between(self) -> Link:
        texts = self._select_defaults(*_BETWEEN, *_INSIDE) | self.given | self.measured
        return Link(
            parse_rate(texts["--bandwidth"], "--bandwidth"),
            parse_seconds(texts["--latency"], "--latency"),
            parse_seconds(texts["--overhead"], "--overhead"),
        )

    def _read_inside(self) -> Link:
        texts = self._select_defaults(*_BETWEEN, *_INSIDE) | self.given | self.measured
        return Link(
            parse_rate(texts["--inside-bandwidth"], "--inside-bandwidth"),
            parse_seconds(texts["--inside-latency"], "--inside-latency"),
        )

    def _select(self, *options: str) -> dict[str, str]:
        return {option: self.given[option] for option in options if option in self.given}

    def _select_defaults(self, *options: str) -> dict[str, str]:
        defaults = _DEFAULTS | {"--inside-bandwidth": INSIDE_BANDWIDTH[self.backend]}
        return {option: defaults[option] for option in options if option not in self.given | self.measured}

    def _note_replaced(self, *options: str) -> list[str]:
        return self._note_unused(options, "The file describes that link; to set it yourself, leave out --link.")

    def _note_unused(self, options: tuple[str, ...], fix: str) -> list[str]:
        unused = self._select(*options)
        return [f"Not used: {', '.join(unused)}. {fix}"] if unused else []


# Finds the numbers in a link file that ``plan``'s options would reject as ambiguous, such as a latency of 20.
#
# The file's format defines them as seconds and bytes per second, so they keep that meaning and get a note.


_UNITS = {  # the parser, the file's unit, and the unit that the user may have meant
    "bandwidth": (parse_rate, "B/s", "Mbit/s"),
    "latency": (parse_seconds, "s", "ms"),
    "message_overhead": (parse_seconds, "s", "ms"),
}


def note_bare_numbers(link: dict[str, Any]) -> list[str]:
    """Return a note for each ambiguous entry of `link`, which is the content of a valid link file.

    >>> note_bare_numbers({"bandwidth": "1gbit", "latency": 20})  # doctest: +ELLIPSIS
    ['"latency": 20 in the link file is ambiguous, and is read as 20 s. ...']
    """
    if "inside" in link:
        return list(dict.fromkeys(note_bare_numbers(link["inside"]) + note_bare_numbers(link["between"])))
    if _is_generated(link):
        return []
    notes = []
    for key, (_, unit, other_unit) in _UNITS.items():
        number = next((number for number in _list_numbers(link.get(key)) if _is_ambiguous(key, number)), None)
        if number is not None:
            reading = f'"{key}": {number} in the link file is ambiguous, and is read as {number} {unit}.'
            notes.append(f'{reading} Write "{number}{unit}" or "{number}{other_unit}".')
    return notes


def _is_generated(link: dict[str, Any]) -> bool:
    """Return whether ``bench`` or `Link.save` wrote `link`. The latter writes all three entries, as floats."""
    is_complete = all(isinstance(link.get(key), (float, list)) for key in _UNITS)
    has_floats = all(isinstance(number, float) for key in _UNITS for number in _list_numbers(link.get(key)))
    return "ptcollect" in link or (is_complete and has_floats)


def _list_numbers(entry: Any) -> Iterator[float]:
    """Yield the bare numbers of a value or a matrix. No message uses the diagonal."""
    values = [entry]
    if isinstance(entry, list):
        values = [value for i, row in enumerate(entry) for j, value in enumerate(row) if i != j]
    return (value for value in values if isinstance(value, (int, float)))


def _is_ambiguous(key: str, number: float) -> bool:
    parse, _, _ = _UNITS[key]
    try:
        parse(str(number), key)
    except ValueError as error:
        return "ambiguous" in str(error)
    return False


# Summarizes the results of ``bench`` for ``plan``: one rate and one latency for each level of the network.


_SLOW_SHARE = 0.8  # of the all-reduce's rate


@dataclass(frozen=True)
class MeasuredNetwork:
    """The bandwidths and latencies that ``bench`` measured, expressed as command-line options for ``plan``."""

    ranks_per_node: int
    options: dict[str, str]
    notes: list[str]
    is_on_cpu: bool


def summarize_network(measured: dict[str, Any]) -> MeasuredNetwork:
    """Convert ``bench`` results to a bandwidth and latency within nodes and between nodes.

    The bandwidth is the all-reduce's rate, or that of the slowest pair of ranks if no collective was measured.
    """
    levels, options, notes = measured["levels"], {}, []
    ranks_per_node = len(levels["inside"][0]) if "inside" in levels else 1
    for level, groups in levels.items():
        pairs = [pair for group in groups for pair in permutations(group, 2)]
        if rates := measured["collectives"].get(level):
            rate = rates["all_reduce"] * (ranks_per_node if level == "between" else 1)  # they share the uplink
            share = harmonic_mean([rates["all_to_all"], rates["all_gather"]]) / rates["all_reduce"]
            if share < _SLOW_SHARE and measured["device"] != "cpu":  # on CPUs, codecs use neither collective
                notes.append(
                    f"The all-to-all and all-gather {level} nodes reach {share:.0%} of the all-reduce's rate, so plan "
                    "overstates the gain of codecs such as sqrt8. Also measure them with ring_reduce."
                )
        else:
            rate = min(measured["bandwidth"][source][target] for source, target in pairs)
        latency = median(measured["latency"][source][target] for source, target in pairs) + measured["message_overhead"]
        prefix = "--inside-" if level == "inside" else "--"
        options[f"{prefix}bandwidth"] = f"{format_number(rate / 1e6)}MB/s"
        options[f"{prefix}latency"] = f"{latency * 1e6:.0f}us"
    return MeasuredNetwork(ranks_per_node, options, notes, is_on_cpu=measured["device"] == "cpu")


def read_measured_network(content: Any) -> MeasuredNetwork | None:
    """Build a `MeasuredNetwork` from the parsed output of ``bench --json``.

    Returns None if `content` is not such an output, or has no measurements of collectives.

    Raises:
        ValueError: the results are incomplete.
    """
    if not (isinstance(content, dict) and "ptcollect" in content and content.get("collectives")):
        return None
    try:
        return summarize_network(content)
    except (LookupError, AttributeError, TypeError, ZeroDivisionError) as error:
        raise ValueError(f"expected the results of bench --json, got {error!r}; run bench again") from None


def format_plan_command(measured: dict[str, Any], params: int | None) -> str:
    """Return the ``plan`` command for the measured job, with placeholders for compute time and a missing `params`."""
    network = summarize_network(measured)
    options = {"--backend": "gloo" if measured["device"] == "cpu" else "nccl", "--world": measured["world_size"]}
    if 1 < network.ranks_per_node < measured["world_size"]:
        options["--ranks-per-node"] = network.ranks_per_node
    options |= network.options | {"--params": params or "124M", "--compute": "1s"}
    return "python -m ptcollect plan " + " ".join(f"{option} {value}" for option, value in options.items())
