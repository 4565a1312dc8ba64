"""Time of reducers beside torch's own, by size and link.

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
"""What is sent behind a link below this passes as a burst, so that its rate says little."""
KIB, MIB = 2**10, 2**20


@dataclass(frozen=True)
class Choice:
    """What the command line chose."""

    links: Sequence[str]
    quick: bool
    tcp: str | None
    repeats_scale: float
    deadline: float
    skipped: list[str] = field(default_factory=list)
    """What was not measured, and why."""

    def seconds(self, most: float) -> float:
        """Time for one scenario's rounds."""
        return most * self.repeats_scale

    def left(self) -> float:
        """Seconds until everything must have ended."""
        return self.deadline - time.monotonic()


class OutOfTimeError(Exception):
    """The whole run has taken as long as it may."""


# Scenarios: each yields rows, one launch at a time ------------------------------------------------------------------


def sizes(choice: Choice) -> Iterator[list[Row]]:
    """Dense sync by size."""
    whole = [4 * KIB, 16 * KIB, 64 * KIB, 256 * KIB, MIB, 4 * MIB, 32 * MIB, 128 * MIB]
    for link in choice.links:
        quick = [4 * KIB, 64 * KIB, MIB] + ([32 * MIB] if link == "loopback" else [])
        seconds = choice.seconds(30 if link == "200mbit" else 20)
        yield _on_ranks("sizes", link, 4, choice, seconds=seconds, sizes=quick if choice.quick else whole)


def hierarchical(choice: Choice) -> Iterator[list[Row]]:
    """Two nodes with one uplink each, where links are shaped at all."""
    if any(link != "loopback" for link in choice.links) and not choice.quick:
        yield _on_ranks("hierarchical", "100mbit", 4, choice, seconds=choice.seconds(12))


def tuning(choice: Choice) -> Iterator[list[Row]]:
    """Every choice of bucket size and number of buckets in flight; only when asked for."""
    for link in choice.links:
        yield _on_ranks("tuning", link, 4, choice, seconds=choice.seconds(40))


def hooks(choice: Choice) -> Iterator[list[Row]]:
    """Which PowerSGD hooks survive 20 steps under DDP on 4 ranks."""
    if choice.quick:
        return
    from benchmarks.faults.surviving_hooks import CASES, HOOKS, STEPS, outcome

    rows = []
    for case in CASES:
        for hook, title in HOOKS.items():
            steps, story = outcome(hook, case, limit=min(20.0, choice.left()))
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
                    note=story,
                )
            )
    yield [replace(row, limit=float(STEPS), limit_is="steps asked for") for row in rows]


# Those without a time of their own to keep to come first: what is late is at the cost of the longest.
SCENARIOS: dict[str, Callable[[Choice], Iterator[list[Row]]]] = {
    "hooks": hooks,
    "hierarchical": hierarchical,
    "sizes": sizes,
    "tuning": tuning,
}


# One launch ---------------------------------------------------------------------------------------------------------


def _on_ranks(scenario: str, link: str, world: int, choice: Choice, **settings: Any) -> list[Row]:
    """The rows of one scenario on the ranks of one network."""
    if choice.left() < 10:
        raise OutOfTimeError
    shown = f"{scenario}, {link}, {world} ranks"
    print(f"{shown} ...", end=" ", flush=True)
    begin = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "measured.json"
        chosen = json.dumps({"link": link, **settings})
        command = [sys.executable, "-m", "benchmarks.sync.rank_main", scenario, chosen, str(out)]
        try:
            with _network(scenario, link, world, choice.tcp) as net:
                net.run(command, min(200.0, choice.left()))
        except netlab.NetlabError as error:
            print("failed", flush=True)
            choice.skipped.append(f"{shown}: {error}")
            return []
        measured = json.loads(out.read_text())
    print(f"{time.monotonic() - begin:.0f} s", flush=True)
    return _limited([_row(scenario, link, world, each) for each in measured], measured)


def _network(
    scenario: str, link: str, world: int, tcp: str | None
) -> contextlib.AbstractContextManager[netlab.Network]:
    if scenario == "hierarchical":
        return netlab.node_network(2, 2, link, tcp)
    return netlab.shaped_network(world, netlab.link_rate(link), tcp)


def _row(scenario: str, link: str, world: int, each: dict[str, Any]) -> Row:
    return Row(scenario, link, world, each["size"], each["key"], each["title"], "s", each["samples"], each["baseline"])


def _limited(rows: list[Row], measured: list[dict[str, Any]]) -> list[Row]:
    """The rows with what the link, or else memory, allows at best."""
    sent = {(each["key"], each["size"]): each["sent_bytes"] for each in measured}
    out = []
    for row in rows:
        same = {other.key: other for other in rows if other.group == row.group}
        crossing = sent[row.key, row.size]
        limit, what = None, ""
        if row.link == "loopback":
            if "copy" in same and crossing and row.key != "copy":
                # In and out of a socket: two copies of what one rank sends, while all others do the same.
                limit, what = 2 * crossing / row.size * same["copy"].median, "bytes sent, copied twice in memory"
        elif crossing and crossing >= SHAPED_BYTES:
            limit, what = crossing * 8 / netlab.bits_per_second(row.link), "bytes sent / link rate"
        out.append(replace(row, limit=limit, limit_is=what))
    return out


# Run ----------------------------------------------------------------------------------------------------------------


def measure(names: Sequence[str], choice: Choice, tcp: str) -> Results:
    """The rows of the chosen scenarios; one that fails or finds no time is noted, and the others go on."""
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
    """Print every row."""
    for (scenario, link, world, size), rows in results.groups().items():
        what = f", {size} bytes" if size else ""
        print(f"\n{scenario}{f', {link}' if link else ''}{f', {world} ranks' if world > 1 else ''}{what}")
        same = {row.key: row for row in rows}
        for row in rows:
            base = same.get(row.baseline)
            quotient = str(ratio(row.samples, base.samples)) if base is not None and base is not row else ""
            used = "" if row.reached is None else f"{row.reached:.1%} of the limit"
            print(f"  {in_unit(row.median, row.unit):>10}  {quotient:>20}  {used:>20}  {row.note or row.title}")
    for what in results.skipped:
        print(f"not measured: {what}")


def main() -> None:
    """Run the chosen scenarios, print what they measured, and write it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    every = [name for name in SCENARIOS if name != "tuning"]
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=every, help="default: all but tuning")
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
