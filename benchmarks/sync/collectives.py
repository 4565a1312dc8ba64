"""Compare the time of ptcollect's reducers with torch's collectives, by message size and link speed.

    sudo python -m benchmarks collectives --json benchmarks/results/collectives.json
    python -m benchmarks collectives --links loopback --quick    # without root

benchmarks/README.md describes the method.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from benchmarks import netlab
from benchmarks.harness.figures import Results, Row, in_unit, machine, ratio

SHAPED_BYTES = 1e6
"""Smaller transfers pass a shaped link as a burst, so the link's rate does not bound their time."""
KIB, MIB = 2**10, 2**20


@dataclass(frozen=True)
class Choice:
    """The command-line settings of a run."""

    links: Sequence[str]
    quick: bool
    tcp: str | None
    repeats_scale: float
    deadline: float
    skipped: list[str] = field(default_factory=list)
    """What was not measured, and why."""

    def seconds(self, most: float) -> float:
        """Return a scenario's time budget: `most` seconds, scaled by `repeats_scale`."""
        return most * self.repeats_scale

    def left(self) -> float:
        """Return the seconds that remain until the run's deadline."""
        return self.deadline - time.monotonic()


class OutOfTimeError(Exception):
    """Raised when the run has used up its time budget."""


# Scenarios: each yields rows, one launch at a time ------------------------------------------------------------------


def sizes(choice: Choice) -> Iterator[list[Row]]:
    """Yield timings of uncompressed synchronization by message size, for each link."""
    all_sizes = [4 * KIB, 16 * KIB, 64 * KIB, 256 * KIB, MIB, 4 * MIB, 32 * MIB, 128 * MIB]
    for link in choice.links:
        quick = [4 * KIB, 64 * KIB, MIB] + ([32 * MIB] if link == "loopback" else [])
        seconds = choice.seconds(30 if link == "200mbit" else 20)
        yield _run_scenario("sizes", link, 4, choice, seconds=seconds, sizes=quick if choice.quick else all_sizes)


def hierarchical(choice: Choice) -> Iterator[list[Row]]:
    """Yield timings on two nodes with one uplink each; skipped in quick and loopback-only runs."""
    if any(link != "loopback" for link in choice.links) and not choice.quick:
        yield _run_scenario("hierarchical", "100mbit", 4, choice, seconds=choice.seconds(12))


def tuning(choice: Choice) -> Iterator[list[Row]]:
    """Yield timings for each bucket size and number of buckets in flight; not run by default."""
    for link in choice.links:
        yield _run_scenario("tuning", link, 4, choice, seconds=choice.seconds(40))


def hooks(choice: Choice) -> Iterator[list[Row]]:
    """Yield how many of 20 DDP steps each PowerSGD hook completes on 4 ranks."""
    if choice.quick:
        return
    from benchmarks.faults.surviving_hooks import CASES, HOOKS, STEPS, outcome

    rows = []
    for case in CASES:
        for hook, title in HOOKS.items():
            steps, status = outcome(hook, case, limit=min(20.0, choice.left()))
            rows.append(
                Row(
                    "hooks",
                    "loopback",
                    4,
                    0,
                    f"{hook}, {case}",
                    f"{title}, {case}",
                    "steps",
                    [float(steps)],
                    note=status,
                )
            )
    yield [replace(row, limit=float(STEPS), limit_is="steps asked for") for row in rows]


# Scenarios without a time budget run first, so that any delay cuts into the longest scenario.
SCENARIOS: dict[str, Callable[[Choice], Iterator[list[Row]]]] = {
    "hooks": hooks,
    "hierarchical": hierarchical,
    "sizes": sizes,
    "tuning": tuning,
}


# One launch ---------------------------------------------------------------------------------------------------------


def _run_scenario(scenario: str, link: str, world: int, choice: Choice, **settings: Any) -> list[Row]:
    """Run one scenario on an emulated network, and return its result rows."""
    if choice.left() < 10:
        raise OutOfTimeError
    label = f"{scenario}, {link}, {world} ranks"
    print(f"{label} ...", end=" ", flush=True)
    begin = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "measured.json"
        settings_json = json.dumps({"link": link, **settings})
        command = [sys.executable, "-m", "benchmarks.sync.rank_main", scenario, settings_json, str(out)]
        try:
            with _network(scenario, link, world, choice.tcp) as net:
                net.run(command, min(200.0, choice.left()))
        except netlab.NetlabError as error:
            print("failed", flush=True)
            choice.skipped.append(f"{label}: {error}")
            return []
        measured = json.loads(out.read_text())
    print(f"{time.monotonic() - begin:.0f} s", flush=True)
    return _add_limits([_row(scenario, link, world, each) for each in measured], measured)


def _network(
    scenario: str, link: str, world: int, tcp: str | None
) -> contextlib.AbstractContextManager[netlab.Network]:
    if scenario == "hierarchical":
        return netlab.node_network(2, 2, link, tcp)
    return netlab.shaped_network(world, netlab.link_rate(link), tcp)


def _row(scenario: str, link: str, world: int, each: dict[str, Any]) -> Row:
    return Row(scenario, link, world, each["size"], each["key"], each["title"], "s", each["samples"], each["baseline"])


def _add_limits(rows: list[Row], measured: list[dict[str, Any]]) -> list[Row]:
    """Return copies of the result rows with `limit` set to a lower bound on the time, where one is known.

    The bound follows from the bytes sent and the link rate or, on loopback, the memory bandwidth.
    """
    sent = {(each["key"], each["size"]): each["sent_bytes"] for each in measured}
    out = []
    for row in rows:
        rows_by_key = {other.key: other for other in rows if other.group == row.group}
        sent_bytes = sent[row.key, row.size]
        limit, description = None, ""
        if row.link == "loopback":
            if "copy" in rows_by_key and sent_bytes and row.key != "copy":
                # In and out of a socket: two copies of what one rank sends, while all others do the same.
                limit, description = (
                    2 * sent_bytes / row.size * rows_by_key["copy"].median,
                    "bytes sent, copied twice in memory",
                )
        elif sent_bytes and sent_bytes >= SHAPED_BYTES:
            limit, description = sent_bytes * 8 / netlab.bits_per_second(row.link), "bytes sent / link rate"
        out.append(replace(row, limit=limit, limit_is=description))
    return out


# Run ----------------------------------------------------------------------------------------------------------------


def measure(names: Sequence[str], choice: Choice, tcp: str) -> Results:
    """Run the named scenarios and return their results, listing failed or timed-out scenarios as skipped."""
    results = Results(machine(tcp), [], choice.skipped)
    for name in names:
        try:
            if choice.left() < 10:
                raise OutOfTimeError
            if name == "hooks":
                print(f"{name} ...", flush=True)
            for rows in SCENARIOS[name](choice):
                results.rows.extend(rows)
        except OutOfTimeError:
            results.skipped.append(f"{name}: out of time")
        except (netlab.NetlabError, subprocess.SubprocessError) as error:
            print("failed", flush=True)
            results.skipped.append(f"{name}: {error}")
    return results


def show(results: Results) -> None:
    """Print all benchmark results, grouped by scenario, and list the skipped scenarios."""
    for (scenario, link, world, size), rows in results.groups().items():
        description = f", {size} bytes" if size else ""
        print(f"\n{scenario}{f', {link}' if link else ''}{f', {world} ranks' if world > 1 else ''}{description}")
        rows_by_key = {row.key: row for row in rows}
        for row in rows:
            base = rows_by_key.get(row.baseline)
            quotient = str(ratio(row.samples, base.samples)) if base is not None and base is not row else ""
            used = "" if row.reached is None else f"{row.reached:.1%} of the limit"
            print(f"  {in_unit(row.median, row.unit):>10}  {quotient:>20}  {used:>20}  {row.note or row.title}")
    for description in results.skipped:
        print(f"not measured: {description}")


def main() -> None:
    """Run the chosen scenarios, print what they measured, and write it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    default_scenarios = [name for name in SCENARIOS if name != "tuning"]
    parser.add_argument(
        "--only", nargs="+", choices=SCENARIOS, default=default_scenarios, help="default: all but tuning"
    )
    links = "loopback, or as tc writes it (default: loopback 200mbit 1gbit; with --quick not 200mbit)"
    parser.add_argument("--links", nargs="+", help=links)
    parser.add_argument("--quick", action="store_true", help="fewer sizes and rounds, 2 minutes")
    parser.add_argument("--minutes", type=float, help="when to stop (default 18, with --quick 3)")
    parser.add_argument("--tcp", default="reno", help="congestion control on shaped links, or `machine` for its own")
    parser.add_argument("--json", type=Path, help="also write all samples here")
    args = parser.parse_args()
    netlab.exit_on_sigterm()
    minutes = args.minutes or (3 if args.quick else 18)
    choice = Choice(
        links=args.links or ["loopback", *["200mbit"] * (not args.quick), "1gbit"],
        quick=args.quick,
        tcp=None if args.tcp == "machine" else args.tcp,
        repeats_scale=0.15 if args.quick else 1.0,
        deadline=time.monotonic() + 60 * minutes,
    )
    begin = time.monotonic()
    try:
        results = measure(args.only, choice, args.tcp)
    except KeyboardInterrupt:
        sys.exit(130)
    show(results)
    print(f"{time.monotonic() - begin:.0f} s in all")
    if args.json:
        args.json.parent.mkdir(parents=True, exist_ok=True)
        args.json.write_text(json.dumps(results.as_json(), separators=(",", ":")) + "\n")
    sys.exit(1 if results.skipped else 0)


if __name__ == "__main__":
    main()
