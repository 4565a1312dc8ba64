"""Finds the local address from which this host reaches another, whose name may have several addresses."""

from __future__ import annotations

import ipaddress
import socket
from contextlib import suppress
from typing import Any, NamedTuple

_PROBE_SECONDS = 3.0  # enough for a lost first packet to be sent again


class HostRoute(NamedTuple):
    """The two IP addresses of a connection."""

    source: str
    destination: str
    may_be_private: bool
    """Whether it ends on this host, at an address that other hosts may be unable to reach."""


def find_route(host: str, port: int | None = None) -> HostRoute:
    """Return the first route to `host` on which `port` accepts a connection, or else the first route. IPv4 is first.

    Raises:
        OSError: no address of `host` has a route.
    """
    found = socket.getaddrinfo(host, port or 80, type=socket.SOCK_DGRAM)
    places = sorted({(family, place) for family, _, _, _, place in found})
    routes = []
    for family, place in places:
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:  # nothing is sent
            probe.connect(place)
            source, destination = str(probe.getsockname()[0]), str(place[0])
            # systemd resolves a host's own name to all of its addresses, including that of Docker's bridge.
            is_one_of_own = len(places) > 1 and source == destination
            routes.append(HostRoute(source, destination, is_one_of_own or is_loopback(source)))
            if port and len(places) > 1 and _accepts_connection(family, place):
                return routes[-1]
    if not routes:
        raise OSError(f"this host has no route to {host} ({', '.join(str(place[0]) for _, place in places)})")
    return routes[0]


def _accepts_connection(family: socket.AddressFamily, place: Any) -> bool:
    with socket.socket(family) as probe:
        probe.settimeout(_PROBE_SECONDS)
        return probe.connect_ex(place) == 0


def is_loopback(address: str) -> bool:
    """Return whether the IP address `address` is one of the loopback interface."""
    return ipaddress.ip_address(address).is_loopback
