"""Chooses the network address on which ptcollect's private gloo group listens.

By default gloo listens where the host name resolves, which is loopback on Debian. A job that only uses NCCL has had no
reason to correct that, so the address is derived from ``NCCL_SOCKET_IFNAME`` or from the route to the store.

``GLOO_SOCKET_IFNAME`` takes precedence over both. Above 16 ranks, only the first interface that it lists is used.
"""

from __future__ import annotations

import ctypes
import ipaddress
import json
import os
import socket
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

from torch.distributed.distributed_c10d import Store

from ptcollect.engine.distributed.process_groups import Members
from ptcollect.engine.distributed.rendezvous import Rendezvous
from ptcollect.engine.distributed.routes import HostRoute, find_route, is_loopback, read_ip_version, resolve_name


def choose_address(members: Members, store: Store) -> dict[str, str]:
    """Choose the address on which gloo listens, and return it as keyword arguments for gloo's ``create_device``.

    An empty dict leaves the choice to torch. All ranks of the group must call this.
    """
    if "gloo" in members.backends.values():
        return {"hostname": members.host} if members.host and not os.environ.get("GLOO_SOCKET_IFNAME") else {}
    route = find_route_to_store(members.store)
    store.set(f"route/{members.rank}", json.dumps([route, [each.text for each in list_addresses()]]))
    if os.environ.get("GLOO_SOCKET_IFNAME"):
        return {}
    if interface := match_interface(os.environ.get("NCCL_SOCKET_IFNAME", "")):
        return {"interface": interface}
    address = _find_shared_address(route, members.size, store) if route.may_be_private else route.source
    return {"hostname": address} if address else {}


def _find_shared_address(own: HostRoute, size: int, store: Store) -> str:
    """On the store's host, return an address that the members on other hosts reach; "" leaves the choice to torch."""
    remote_members = _read_remote_members(size, store)
    if (first := next(remote_members, None)) is None:
        return "" if is_loopback(own.source) else own.source
    if not is_loopback(own.source):
        for route, addresses in chain([first], remote_members):
            if route.destination == own.source or any(_leads_to(own.source, address) for address in addresses):
                return own.source  # another host has reached the store there, or is on that address's network
    return find_route(first[0].source).source


def _read_remote_members(size: int, store: Store) -> Iterator[tuple[HostRoute, list[str]]]:
    """Yield the route to the store and all addresses of each member on another host. Each read waits for a rank."""
    for rank in reversed(range(size)):
        fields, addresses = json.loads(store.get(f"route/{rank}"))
        if not (route := HostRoute(*fields)).may_be_private:
            yield route, addresses


def _leads_to(source: str, address: str) -> bool:
    """Return whether this host sends from `source` to another host's `address`. Docker gives all hosts the same one."""
    with suppress(OSError):  # no route
        return address != source and find_route(address).source == source
    return False


def agree_on_ip_version(address: Mapping[str, str], store: Store, rendezvous: Rendezvous) -> Mapping[str, str]:
    """Return `address` from `choose_address`, or one of the other IP version if the other ranks need that.

    gloo cannot connect ranks that listen on different versions. All ranks of the group must call this.
    """
    if not (own := resolve_address(address)):  # such as an interface with only a link-local address
        rendezvous.publish("ip versions", [])
        return address
    offers = {read_ip_version(own): address}
    if "hostname" in address:  # otherwise the user or torch has chosen it
        for source in _list_sources(rendezvous.rank, len(rendezvous.names), store):
            offers.setdefault(read_ip_version(source), {"hostname": source})
    if len(offers) == 1:  # this rank has no choice, so it need not wait
        rendezvous.publish("ip versions", list(offers))
        return address
    version = choose_ip_version(rendezvous.gather("ip versions", list(offers)))
    return address if version is None else offers[version]


def choose_ip_version(offers: Sequence[Sequence[int]]) -> int | None:
    """Return the IP version for ranks that each list their versions, the preferred one first; None if they share none.

    If the preferences differ, IPv4 wins, because a firewall may pass IPv6 only to the store.
    """
    known = [versions for versions in offers if versions]
    preferences = {versions[0] for versions in known}
    shared = {4, 6}.intersection(*known)
    return min(preferences if len(preferences) == 1 else shared, default=None)


def _list_sources(rank: int, size: int, store: Store) -> list[str]:
    """Return the addresses from which this host reaches the store, or on the store's host, another member."""
    own = HostRoute(*json.loads(store.get(f"route/{rank}"))[0])
    sources = [own.source, own.other_source]
    remote_routes = (route for route, _ in _read_remote_members(size, store) if route.source != route.destination)
    is_stores_host = own.may_be_private or own.source == own.destination
    if is_stores_host and (remote := next(remote_routes, None)):
        sources = []
        for target in filter(None, (remote.source, remote.other_source)):
            with suppress(OSError):  # no route
                sources.append(find_route(target).source)
    return [source for source in sources if source and not is_loopback(source)]


def resolve_address(address: Mapping[str, str]) -> str:
    """Return the IP address on which gloo listens, given the result of `choose_address`; "" if that is unknown.

    If ``GLOO_SOCKET_IFNAME`` lists several interfaces, the result lists their addresses, also separated by commas.
    """
    if interfaces := address.get("interface") or os.environ.get("GLOO_SOCKET_IFNAME"):
        return ",".join(dict.fromkeys(filter(None, map(find_address, interfaces.split(",")))))
    with suppress(OSError):
        name = address.get("hostname") or socket.gethostname()
        # On a host without a network every lookup may fail as temporary, so do not wait.
        for family, kind, _, _, place in resolve_name(name, None, socket.SOCK_STREAM, pauses=[0.0]):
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


# The network interfaces of this host, and NCCL's rule for choosing one.


_IFF_RUNNING = 0x40  # on Linux and macOS
_ADDRESS_BYTES = {socket.AF_INET: slice(4, 8), socket.AF_INET6: slice(8, 24)}  # within a struct sockaddr


class Address(NamedTuple):
    """An IP address of an interface."""

    interface: str
    family: socket.AddressFamily
    text: str
    is_running: bool
    """False while the interface is down or has no carrier."""


class _Entry(ctypes.Structure):
    """The leading fields of ``struct ifaddrs``; see getifaddrs(3)."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
    )


def list_addresses() -> list[Address]:
    """Return all addresses in the system's order, which on Linux is IPv4 first; none on Windows."""
    if sys.platform == "win32":
        return []
    libc, first, addresses = ctypes.CDLL(None), ctypes.c_void_p(), []
    if libc.getifaddrs(ctypes.byref(first)):
        return []
    pointer = first.value
    while pointer:
        entry = _Entry.from_address(pointer)
        pointer = entry.next
        if entry.address and (number := _read_family(entry.address)) in _ADDRESS_BYTES:
            family = socket.AddressFamily(number)
            place = _ADDRESS_BYTES[family]
            text = socket.inet_ntop(family, ctypes.string_at(entry.address, place.stop)[place])
            addresses.append(Address(os.fsdecode(entry.name), family, text, bool(entry.flags & _IFF_RUNNING)))
    libc.freeifaddrs(first)
    return addresses


def _read_family(sockaddr: int) -> int:
    if os.uname().sysname == "Linux":
        return ctypes.c_ushort.from_address(sockaddr).value
    return ctypes.c_ubyte.from_address(sockaddr + 1).value  # BSD has a length byte first


def find_address(interface: str) -> str:
    """Return the IPv4 address of `interface`, or else its IPv6 address; "" if the system knows of neither.

    A link-local IPv6 address does not count, because it is of no use without its scope.
    """
    addresses = [ipaddress.ip_address(each.text) for each in list_addresses() if each.interface == interface]
    usable = [each for each in addresses if each.version == 4 or not each.is_link_local]
    return str(min(usable, key=lambda each: each.version)) if usable else ""


def match_interface(pattern: str) -> str | None:
    """Return the interface that NCCL takes for `pattern`: prefixes, or exact names after ``=``; ``^`` negates.

    Unlike NCCL, a negated pattern never selects loopback, which other hosts cannot reach.
    """
    negated, exact = pattern.startswith("^"), pattern.removeprefix("^").startswith("=")
    names = tuple(filter(None, pattern.lstrip("^=").split(",")))
    family = os.environ.get("NCCL_SOCKET_FAMILY", "")
    for each in list_addresses() if names else ():
        matches = each.interface in names if exact else each.interface.startswith(names)
        is_usable = each.is_running and (family not in ("AF_INET", "AF_INET6") or family == each.family.name)
        if is_usable and matches != negated and not (negated and each.interface == "lo"):
            return each.interface
    return None
