"""Finds the local address from which this host reaches another, whose name may have several addresses."""

from __future__ import annotations

import ipaddress
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

_PROBE_SECONDS = 3.0  # enough for a lost first packet to be sent again
_LOOKUP_PAUSES = (0.1, 1.0, 4.0)


class HostRoute(NamedTuple):
    """The two IP addresses of a connection."""

    source: str
    destination: str
    may_be_private: bool
    """Whether it ends on this host, at an address that other hosts may be unable to reach."""
    other_source: str = ""
    """The source of the first route to the same name by the other IP version, if there is one."""


def find_route(host: str, port: int | None = None) -> HostRoute:
    """Return the first route to `host` on which `port` accepts a connection, or else the first route. IPv4 is first.

    Raises:
        OSError: no address of `host` has a route.
    """
    found = resolve_name(host, port or 80, socket.SOCK_DGRAM)
    places = sorted({(family, place) for family, _, _, _, place in found})
    routes = {}
    for family, place in places:
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:  # nothing is sent
            probe.connect(place)
            source, destination = str(probe.getsockname()[0]), str(place[0])
            # systemd resolves a host's own name to all of its addresses, including that of Docker's bridge.
            is_one_of_own = len(places) > 1 and source == destination
            routes[family, place] = HostRoute(source, destination, is_one_of_own or is_loopback(source))
    if not routes:
        raise OSError(f"this host has no route to {host} ({', '.join(str(place[0]) for _, place in places)})")
    must_probe = port and len(places) > 1
    open_routes = (route for end, route in routes.items() if must_probe and _accepts_connection(*end))
    best = next(open_routes, next(iter(routes.values())))
    others = (each.source for each in routes.values() if read_ip_version(each.source) != read_ip_version(best.source))
    return best._replace(other_source=next(others, ""))


def resolve_name(host: str, port: int | None, kind: int, pauses: Sequence[float] = _LOOKUP_PAUSES) -> list[Any]:
    """Return the result of `socket.getaddrinfo`. After a temporary failure, try again after each of `pauses`."""
    for seconds in pauses:
        try:
            return socket.getaddrinfo(host, port, type=kind)
        except socket.gaierror as error:
            if error.errno != socket.EAI_AGAIN:
                raise
        time.sleep(seconds)
    return socket.getaddrinfo(host, port, type=kind)


def _accepts_connection(family: socket.AddressFamily, place: Any) -> bool:
    with socket.socket(family) as probe:
        probe.settimeout(_PROBE_SECONDS)
        return probe.connect_ex(place) == 0


def read_ip_version(address: str) -> int:
    """Return 4 or 6."""
    return 6 if ":" in address else 4


def is_loopback(address: str) -> bool:
    """Return whether the IP address `address` is one of the loopback interface."""
    return ipaddress.ip_address(address).is_loopback
