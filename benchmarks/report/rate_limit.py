"""Limits the rate of the loopback interface in a new network namespace, without the programs `ip` and `tc`."""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import sys

# From Linux's headers sched.h, sockios.h, if.h, netlink.h, rtnetlink.h and pkt_sched.h.
_CLONE_NEWNET = 0x40000000
_SIOCSIFFLAGS = 0x8914
_IFF_UP_LOOPBACK_RUNNING = 0x49
_NLM_F_REQUEST_ACK_EXCL_CREATE = 0x605
_RTM_NEWQDISC = 36
_TC_H_ROOT = 0xFFFFFFFF
_TC_LINKLAYER_ETHERNET = 1
_TCA_KIND = 1
_TCA_OPTIONS = 2
_TCA_TBF_PARMS = 1
_TCA_TBF_BURST = 6
_LOOPBACK_INDEX = 1


def limit_loopback(bytes_per_second: int) -> None:
    """Move this thread, and the processes that it starts, to a network whose loopback has a token bucket.

    The other threads keep the machine's network, which is not changed.

    Raises:
        OSError: this is not Linux, the user is not root, or the kernel has no token bucket.
    """
    if sys.platform != "linux":
        raise OSError("network namespaces need Linux")
    import fcntl  # Windows has none

    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):  # `os.unshare` needs Python 3.12
        raise OSError(f"a network namespace needs root: {os.strerror(ctypes.get_errno())}")
    with socket.socket() as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP_LOOPBACK_RUNNING))
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        netlink.send(_pack_token_bucket(bytes_per_second))
        (negated_error,) = struct.unpack_from("16xi", netlink.recv(4096))
    if negated_error:
        raise OSError(f"the kernel refuses a token bucket: {os.strerror(-negated_error)}")


def _pack_token_bucket(bytes_per_second: int) -> bytes:
    """Return the message that ``tc qdisc add dev lo root tbf`` sends."""
    queue_bytes = bytes_per_second // 10
    burst_bytes = max(bytes_per_second // 400, 128 << 10)  # at least two of the loopback's packets
    tbf_qopt = struct.pack("BB6xI12xIII", 0, _TC_LINKLAYER_ETHERNET, bytes_per_second, queue_bytes, 0, 0)
    options = _pack_attribute(_TCA_TBF_PARMS, tbf_qopt) + _pack_attribute(_TCA_TBF_BURST, struct.pack("I", burst_bytes))
    tcmsg = struct.pack("4xiIII", _LOOPBACK_INDEX, 0, _TC_H_ROOT, 0)
    body = tcmsg + _pack_attribute(_TCA_KIND, b"tbf\0") + _pack_attribute(_TCA_OPTIONS, options)
    return struct.pack("IHHII", 16 + len(body), _RTM_NEWQDISC, _NLM_F_REQUEST_ACK_EXCL_CREATE, 1, 0) + body


def _pack_attribute(kind: int, payload: bytes) -> bytes:
    padding = bytes(-len(payload) % 4)
    return struct.pack("HH", 4 + len(payload), kind) + payload + padding
