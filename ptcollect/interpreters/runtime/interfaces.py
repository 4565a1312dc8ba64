"""The network interfaces of this host, and NCCL's rule for choosing one."""

from __future__ import annotations

import ctypes
import ipaddress
import os
import socket
import sys
from typing import NamedTuple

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
