"""Emulate wide-area links: upload and download rates, delay with jitter, packet loss, and one slower rank.

    python -m benchmarks distant -n 4 --link home -- python -m ptcollect bench
    python -m benchmarks distant --rate 10mbit --down 50mbit --round-trip 60 --jitter 20 --loss 0.1 -- python x.py

Kernels without netem cannot add delay, so each rank's namespace gets two tap devices. The first has the rank's address,
and vde's `wirefilter` forwards its frames to the second with a delay. The second is bridged with the port that netlab
shapes. Needs Debian's vde-switch and vde-wirefilter in addition to netlab's requirements.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks import netlab

NEAR, FAR, BRIDGE = "wan0", "wan1", "wan"


@dataclass(frozen=True)
class Distant:
    """The properties of an emulated wide-area link between ranks."""

    rate: str | None
    """Each rank's upload rate, in tc's notation; None means plain loopback."""
    down: str | None = None
    """Each rank's download rate, if it differs from `rate`."""
    round_trip: float = 0.0
    """The round-trip time in milliseconds."""
    jitter: float = 0.0
    """The largest deviation of the round-trip time, in milliseconds."""
    loss: float = 0.0
    """The percentage of frames that are dropped."""
    slowest: str | None = None
    """The last rank's upload rate, if it is lower than `rate`."""
    tcp: str | None = None
    """The congestion control of the ranks; None: the machine's."""
    about: str = ""
    """A description for display."""


LINKS = {
    "home": Distant("20mbit", round_trip=40.0, about="20 Mbit/s, 40 ms round trip"),
    "office": Distant("200mbit", round_trip=5.0, about="200 Mbit/s, 5 ms round trip"),
    "mixed": Distant(
        "200mbit", round_trip=5.0, slowest="20mbit", about="the same, and one rank sends at a tenth of the rate"
    ),
    "loopback": Distant(None, about="one machine"),
}


@contextmanager
def network(n: int, link: Distant) -> Iterator[netlab.Network]:
    """Create and yield a network of `n` ranks whose links have the properties in `link`."""
    wired = link.round_trip or link.jitter or link.loss
    missing = [tool for tool in ("vde_switch", "wirefilter") if wired and shutil.which(tool) is None]
    if missing:
        raise netlab.NetlabError(f"links with a delay need {' and '.join(missing)}: install vde-switch, vde-wirefilter")
    with netlab.shaped_network(n, link.rate, link.tcp, down=link.down) as net, ExitStack() as stack:
        if link.slowest is not None:
            bucket = ("tbf", "rate", link.slowest, "burst", "16000", "latency", "100ms")
            subprocess.run([*net.prefixes[-1], "tc", "qdisc", "replace", "dev", "eth0", "root", *bucket], check=True)
        if wired:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            for rank, inside in enumerate(net.prefixes):
                stack.enter_context(_wire(inside, rank, Path(folder, str(rank)), link))
            net = replace(net, interface=NEAR)
        yield net


@contextmanager
def _wire(inside: tuple[str, ...], rank: int, folder: Path, link: Distant) -> Iterator[None]:
    """Add delay and packet loss between a rank and its network port, for the duration of the context."""
    # A frame passes two wires on its way, and an answer two more.
    delay, loss = f"{link.round_trip / 4:g}+{link.jitter / 4:g}U", f"{link.loss / 2:g}"
    address = f"10.77.0.{rank + 1}/16"
    for command in (
        f"tuntap add dev {NEAR} mode tap",
        f"tuntap add dev {FAR} mode tap",
        f"link add {BRIDGE} type bridge",
        f"addr del {address} dev eth0",
        f"link set eth0 master {BRIDGE}",
        f"link set {FAR} master {BRIDGE}",
        f"link set {BRIDGE} up",
        f"link set {FAR} up",
        f"link set {NEAR} up",
        f"addr add {address} dev {NEAR}",
    ):
        subprocess.run([*inside, "ip", *command.split()], check=True)
    wires = (
        ("vde_switch", "--hub", "--tap", NEAR, "--sock", str(folder)),
        ("wirefilter", "-v", f"{folder}:tap://{FAR}", "-d", delay, "-l", loss),
    )
    processes: list[subprocess.Popen[bytes]] = []
    try:
        for command in wires:
            die_with_us = ("setpriv", "--pdeathsig", "KILL", "--")  # alone, a wirefilter spins
            argv = [*die_with_us, *inside, *command]
            processes.append(subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL))
            while not (folder / "ctl").exists():
                time.sleep(0.02)
        yield
    finally:
        for process in reversed(processes):
            process.kill()
            process.wait()


def main() -> None:
    """Run a command on every rank over emulated wide-area links."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("-n", type=int, default=4, help="ranks (default 4)")
    parser.add_argument("--link", choices=LINKS, help="one of those in the benchmarks, in place of the options below")
    parser.add_argument("--rate", default="200mbit", help="what a rank can send, as tc writes it (default 200mbit)")
    parser.add_argument("--down", help="what it can receive, if that is another rate")
    parser.add_argument("--slowest", help="what the last rank can send, where that is less")
    for name, what in (("round-trip", "milliseconds"), ("jitter", "milliseconds"), ("loss", "percent of the frames")):
        parser.add_argument(f"--{name}", type=float, default=0.0, help=what)
    parser.add_argument("--timeout", type=float, default=300, help="seconds for the whole run (default 300)")
    parser.add_argument("command", nargs="+", help="what every rank runs; put -- before it")
    options = vars(parser.parse_args())
    n, named, timeout, command = (options.pop(name) for name in ("n", "link", "timeout", "command"))
    netlab.exit_on_sigterm()
    try:
        with network(n, LINKS[named] if named else Distant(**options)) as net:
            net.run(command, timeout)
    except netlab.NetlabError as error:
        sys.exit(f"distant: {error}")


if __name__ == "__main__":
    main()
