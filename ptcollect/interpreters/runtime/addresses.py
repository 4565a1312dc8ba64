"""Chooses the network address on which ptcollect's private gloo group listens.

By default gloo listens where the host name resolves, which is loopback on Debian. A job that only uses NCCL has had no
reason to correct that, so the address is derived from ``NCCL_SOCKET_IFNAME`` or from the route to the store.
"""

from __future__ import annotations

import ipaddress
import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from torch.distributed.distributed_c10d import Store

from ptcollect.interpreters.runtime.interfaces import find_address, match_interface
from ptcollect.interpreters.runtime.process_groups import Members, own_address


def choose_address(members: Members, store: Store) -> dict[str, str]:
    """Choose the address on which gloo listens, and return it as keyword arguments for gloo's ``create_device``.

    An empty dict leaves the choice to torch. All ranks of the group must call this.
    """
    if "gloo" in members.backends.values():
        return {"hostname": members.host} if members.host and not os.environ.get("GLOO_SOCKET_IFNAME") else {}
    address = find_route_to_store(members.store)
    store.set(f"address/{members.rank}", address)
    if os.environ.get("GLOO_SOCKET_IFNAME"):
        return {}
    if interface := match_interface(os.environ.get("NCCL_SOCKET_IFNAME", "")):
        return {"interface": interface}
    if not _is_loopback(address):
        return {"hostname": address}
    # The store is on this host. Take the address from which a member on another host is reached, if there is one.
    for rank in reversed(range(members.size)):
        if not _is_loopback(other := store.get(f"address/{rank}").decode()):
            return {"hostname": own_address(other)}
    return {}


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


def find_route_to_store(store: Any) -> str:
    """Return the address of this host from which it reaches `store`."""
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    return own_address(store.host) if hasattr(store, "host") else "127.0.0.1"  # a file has no address


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback
