"""Summarizes the results of ``bench`` for ``plan``: one rate and one latency for each level of the network."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import permutations
from statistics import harmonic_mean, median
from typing import Any

from ptcollect.commands.quantities import format_number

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
