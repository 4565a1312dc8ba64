"""Chooses the network address on which ptcollect's private gloo group listens.

By default gloo listens where the host name resolves, which is loopback on Debian. A job that only uses NCCL has had no
reason to correct that, so the address is derived from ``NCCL_SOCKET_IFNAME`` or from the route to the store.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from itertools import chain
from typing import Any

from torch.distributed.distributed_c10d import Store

from ptcollect.interpreters.runtime.interfaces import find_address, match_interface
from ptcollect.interpreters.runtime.process_groups import Members
from ptcollect.interpreters.runtime.routes import HostRoute, find_route, is_loopback


def choose_address(members: Members, store: Store) -> dict[str, str]:
    """Choose the address on which gloo listens, and return it as keyword arguments for gloo's ``create_device``.

    An empty dict leaves the choice to torch. All ranks of the group must call this.
    """
    if "gloo" in members.backends.values():
        return {"hostname": members.host} if members.host and not os.environ.get("GLOO_SOCKET_IFNAME") else {}
    route = find_route_to_store(members.store)
    store.set(f"route/{members.rank}", json.dumps(route))
    if os.environ.get("GLOO_SOCKET_IFNAME"):
        return {}
    if interface := match_interface(os.environ.get("NCCL_SOCKET_IFNAME", "")):
        return {"interface": interface}
    address = _find_shared_address(route, members.size, store) if route.may_be_private else route.source
    return {"hostname": address} if address else {}


def _find_shared_address(own: HostRoute, size: int, store: Store) -> str:
    """On the store's host, return an address that the members on other hosts reach; "" leaves the choice to torch."""
    routes = (HostRoute(*json.loads(store.get(f"route/{rank}"))) for rank in reversed(range(size)))
    remote_routes = (route for route in routes if not route.may_be_private)  # lazy, because each read waits for a rank
    remote = next(remote_routes, None)
    if is_loopback(own.source):
        return find_route(remote.source).source if remote else ""
    if remote is None or own.source in (route.destination for route in chain([remote], remote_routes)):
        return own.source  # no other host needs it, or one has reached the store there
    return find_route(remote.source).source


def resolve_address(address: Mapping[str, str]) -> str:
    """Return the IP address on which gloo listens, given the result of `choose_address`; "" if that is unknown.

    If ``GLOO_SOCKET_IFNAME`` lists several interfaces, the result lists their addresses, also separated by commas.
    """
    if interfaces := address.get("interface") or os.environ.get("GLOO_SOCKET_IFNAME"):
        return ",".join(dict.fromkeys(filter(None, map(find_address, interfaces.split(",")))))
    with suppress(OSError):
        name = address.get("hostname") or socket.gethostname()
        for family, kind, _, _, place in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind((place[0], 0))  # fails for a link-local address, which is of no use without its scope
                return str(place[0])
    return "127.0.0.1"  # as gloo does; the name of a laptop often does not resolve


def listen(host: str, port: int) -> socket.socket:
    """Return a socket that listens on `host` alone; port 0 is any free one."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    is_dual = host == "::" and socket.has_dualstack_ipv6()
    return socket.create_server((host, port), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=is_dual)


def release_port(listener: socket.socket) -> None:
    """Stop listening, also in forked DataLoader workers that have inherited the socket."""
    with listener, suppress(OSError):
        listener.shutdown(socket.SHUT_RDWR)


def find_route_to_store(store: Any) -> HostRoute:
    """Return the route by which this host reaches `store`."""
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    if not hasattr(store, "host"):  # a file has no address
        return HostRoute("127.0.0.1", "127.0.0.1", may_be_private=True)
    return find_route(store.host, getattr(store, "port", None))
